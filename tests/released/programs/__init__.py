"""Whole programs of a release, which later versions must run to the same results.

- A *launch* starts one script at several ranks, as a launcher would (``launching.py``).
- A *program* is a few launches in one folder (``program.py``); ``catalogue.py`` has those of the next freeze.
- A *quantity* is one named result of a program, such as its steps or losses (``observer.py``).
- A *record* has a program and its quantities under the release, with their tolerances (``records.py``).
- A *change* is an entry of ../changes.toml that allows quantities to differ from a record (``changes.py``).
- A *replay* runs a recorded program under this version, once for all releases that share it (``sharing.py``).
"""
