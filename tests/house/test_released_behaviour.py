"""Today's dance reads ordinary folders and runs its main commands as the releases did.

An entry may differ only if `tests/released/corrections.json` has it, under the wrong result that was
corrected. A command may load fewer heavy modules than before. `python tests/released/behaviour.py FILE`
writes all of today's entries.
"""

import json
from pathlib import Path

import pytest
from released import behaviour

RELEASED = Path(behaviour.__file__).parent
RECORDS = [json.loads(path.read_bytes()) for path in sorted(RELEASED.glob(f"*/{behaviour.RECORD}"))]
CORRECTIONS = json.loads((RELEASED / "corrections.json").read_bytes())
CORRECTED = {name: entry for entries in CORRECTIONS.values() for name, entry in entries.items()}


def find_breaks(entries):
    breaks = {}
    for record in RECORDS:
        for name in record.keys() & entries.keys():
            expected, found = CORRECTED.get(name, record[name]), entries[name]
            if "loads" in found and set(found["loads"]) <= set(expected["loads"]):
                found = found | {"loads": expected["loads"]}
            if found != expected:
                breaks[name] = {"released": expected, "now": found}
    return breaks


@pytest.mark.medium
def test_folders_are_read_as_before():
    entries = behaviour.read_folders()
    assert entries.keys() >= {name for record in RECORDS for name, x in record.items() if "exit" not in x}
    assert find_breaks(entries) == {}


@pytest.mark.slow
@pytest.mark.released
@pytest.mark.processes
def test_commands_exit_write_and_load_as_before():
    pytest.importorskip("transformers")
    entries = behaviour.run_commands()
    assert entries.keys() >= {name for record in RECORDS for name, x in record.items() if "exit" in x}
    assert find_breaks(entries) == {}


def test_each_correction_changes_a_recorded_entry():
    for name, entry in CORRECTED.items():
        assert any(record.get(name, entry) != entry for record in RECORDS), name
