"""Short programs that save a run in an empty folder, and resume it in a folder that has one.

`make freeze` runs each one into a release's training.tar.xz, and the tests resume what every release has left
there. The programs follow today's API, but their networks must keep fitting the stored files.
`catalogue.py` lists them; `loops.py`, `trainers.py` and `gans.py` have them, and `regression.py` their model.
"""
