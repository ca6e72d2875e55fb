"""Whole programs of earlier releases run to their recorded results."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path
from statistics import median_low

import pytest
from released.programs import catalogue, changes, freezing, launching, records, sharing
from released.programs.program import Launch, Program

pytestmark = pytest.mark.released

ROOT = Path(__file__).parents[2]
RELEASES = ROOT / "tests" / "released"
RECORDS = {
    path.parent.name: records.read(path.parent) for path in sorted(RELEASES.glob(f"*/{records.RECORDS}"))
}
GROUPS = sharing.group_releases([RELEASES / release for release in RECORDS])


def list_cases(*, long_examples: bool) -> list[object]:
    cases = []
    for name, releases in GROUPS:
        program = RECORDS[releases[-1]][name].program
        if long_examples == (program.is_slow and name.startswith("example-")):
            is_slow = program.is_slow or name.startswith(("example-", "page-"))
            marks = [pytest.mark.slow] if is_slow else []
            cases.append(pytest.param(releases, name, marks=marks, id=f"{'+'.join(releases)}-{name}"))
    return cases


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has the archive of each release in a folder of its name."""
    folder = tmp_path_factory.mktemp("releases")
    for release in RECORDS:
        records.unpack(RELEASES / release, folder / release)
    return folder


def pool_tolerances(release: str, name: str, changed: set[str]) -> records.Record:
    """Returns a record with at least the median tolerances of all releases that have the same program.

    A freeze makes one trial with larger rounding errors, in which no code may flip by chance.
    """
    record = RECORDS[release][name]
    twins = [each[name] for each in RECORDS.values() if name in each and each[name].program == record.program]
    tolerances = dict(record.tolerances)
    for quantity in tolerances.keys() - changed:
        median = median_low(twin.tolerances[quantity] for twin in twins if quantity in twin.tolerances)
        tolerances[quantity] = max(tolerances[quantity], median)
    return replace(record, tolerances=tolerances)


def assert_recorded_results(releases: list[str], name: str, unpacked: Path) -> None:
    """Replays a program that these releases have in common once, and judges it by the record of each."""
    quantities = records.replay(name, RECORDS[releases[-1]][name].program, unpacked / releases[-1])
    faults = []
    for release in releases:
        changed = changes.find_changed_quantities(changes.read(), release, name)
        lines = changes.find_faults(pool_tolerances(release, name, changed), quantities, changed)
        faults += [f"{name} of {release}, {line}" for line in lines]
    assert not faults, "\n".join(["see tests/released/changes.toml", *faults])


@pytest.mark.processes
@pytest.mark.parametrize(("releases", "name"), list_cases(long_examples=False))
def test_a_released_program_gives_its_recorded_results(
    releases: list[str], name: str, unpacked: Path
) -> None:
    assert_recorded_results(releases, name, unpacked)


@pytest.mark.processes
@pytest.mark.exhaustive
@pytest.mark.parametrize(("releases", "name"), list_cases(long_examples=True))
def test_a_long_released_example_takes_its_steps(releases: list[str], name: str, unpacked: Path) -> None:
    script = RECORDS[releases[-1]][name].program.launches[0].command[0]
    released_text = (unpacked / releases[-1] / "sources" / script).read_text()
    is_unchanged = (ROOT / script).exists() and (ROOT / script).read_text() == released_text
    if is_unchanged and not any(RECORDS[release][name].quantities for release in releases):
        pytest.skip("test_examples.py runs the same text to its end")
    assert_recorded_results(releases, name, unpacked)


def test_every_record_is_judged_once() -> None:
    judged = [(release, name) for name, releases in GROUPS for release in releases]
    assert sorted(judged) == sorted((release, name) for release in RECORDS for name in RECORDS[release])


@pytest.mark.parametrize(
    ("edited", "ranks", "is_shared"),
    [
        ("sources/scripts/other.py", 2, True),
        ("stored/other/state.pt", 2, True),
        ("sources/scripts/other.py", 3, False),
        ("sources/scripts/train.py", 2, False),
        ("sources/scripts/layers.py", 2, False),
        ("stored/resumed/state.pt", 2, False),
    ],
)
def test_releases_share_a_replay_only_if_its_inputs_are_equal(
    edited: str, ranks: int, is_shared: bool, tmp_path: Path
) -> None:
    old_texts = {
        "sources/scripts/train.py": "from model import Model",
        "sources/scripts/model.py": "import layers",
        "sources/scripts/layers.py": "",
        "stored/resumed/state.pt": "",
    }
    for release, texts, world in (("old", old_texts, 2), ("new", old_texts | {edited: "edited"}, ranks)):
        sources = tmp_path / release / "unpacked"
        for path, text in texts.items():
            (sources / path).parent.mkdir(parents=True, exist_ok=True)
            (sources / path).write_text(text)
        record = records.Record(Program([Launch(["scripts/train.py"], world)]), {"printed": [release]}, {})
        records.write(tmp_path / release, {"resumed": record}, sources)
    groups = [releases for _, releases in sharing.group_releases([tmp_path / "old", tmp_path / "new"])]
    assert groups == ([["old", "new"]] if is_shared else [["old"], ["new"]])


def test_changes_name_recorded_programs_and_quantities() -> None:
    for change in changes.read():
        for name in change.programs:
            assert set(change.quantities) <= RECORDS[change.release][name].quantities.keys(), name


def test_the_next_freeze_finds_all_examples_and_its_scripts_of_the_manual() -> None:
    examples = {path.stem for path in (ROOT / "examples").glob("*.py")} - {"demo_results"}
    assert examples == catalogue.EXAMPLES.keys()
    assert {f"page-{name}" for name in freezing.read_page_scripts(ROOT)} <= catalogue.PROGRAMS.keys()


@pytest.mark.processes
def test_a_frozen_program_resumes_from_its_archive(tmp_path: Path) -> None:
    name = "local-sgd-resumed"
    freezing.write(tmp_path, ROOT, {name: catalogue.PROGRAMS[name]})
    record = records.read(tmp_path)[name]
    assert record.program == catalogue.PROGRAMS[name]
    assert record.quantities["steps"] == [12, 12]  # the last three of six rounds
    records.unpack(tmp_path, tmp_path / "unpacked")
    quantities = records.replay(name, record.program, tmp_path / "unpacked")
    assert changes.find_faults(record, quantities, changed=[]) == []


def test_archives_hold_no_folder_of_a_machine(unpacked: Path) -> None:
    for path in filter(Path.is_file, unpacked.rglob("*")):
        if "__pycache__" not in path.parts:
            assert not re.search(rb"/(home|tmp|root|usr|work)/|site-packages", path.read_bytes()), path


@pytest.mark.parametrize(
    ("quantities", "changed", "fault"),
    [
        ({"losses": [3.0, 4.04]}, [], ""),
        ({"losses": [3.0, 4.06]}, [], "losses: deviates by 0.012, above 0.01, without an entry"),
        ({"losses": [3.0]}, [], "losses: deviates by inf, above 0.01, without an entry"),
        ({"losses": [3.0, 4.06]}, ["losses"], ""),
        ({"losses": [3.0, 4.04]}, ["losses"], ""),
        ({"losses": [3.0, 4.004]}, ["losses"], "losses: is as recorded, so its entry is stale"),
        ({"losses": [3.0, math.nan]}, ["losses"], "losses: not finite"),
        ({"steps": [8, 9]}, ["steps"], "steps: [8, 9] instead of [8, 8]"),
        ({"printed": ["2 classes"]}, [], "printed: deviates by inf, above 0, without an entry"),
    ],
)
def test_only_an_entry_excuses_a_change(quantities: dict, changed: list[str], fault: str) -> None:
    recorded = {"steps": [8, 8], "losses": [3.0, 4.0], "printed": ["3 classes"]}
    record = records.Record(Program([]), recorded, {"steps": 0.0, "losses": 0.01, "printed": 0.0})
    assert "".join(changes.find_faults(record, recorded | quantities, changed)) == fault


@pytest.mark.parametrize("wrong", [{"quantities": ["steps"]}, {"kind": "refactoring"}, {"why": " "}])
def test_an_entry_needs_a_kind_and_a_reason_and_excuses_no_steps(wrong: dict) -> None:
    fields = {
        "release": "0.6.0",
        "programs": [],
        "quantities": ["rates"],
        "kind": "correction",
        "why": "Text.",
    }
    changes.Change(**fields)
    with pytest.raises(ValueError, match=r"needs a reason|never change"):
        changes.Change(**fields | wrong)


@pytest.mark.processes
def test_an_error_at_one_rank_ends_the_others_and_fails(tmp_path: Path) -> None:
    script = "import os, signal\nassert os.environ['RANK'] == '0', 'refused'\nsignal.pause()\n"
    (tmp_path / "script.py").write_text(script)
    with pytest.raises(launching.CrashError, match=r"(?s)rank 1 .* ends with 1.*refused"):
        launching.run([Launch(["script.py"], 2)], tmp_path, tmp_path)
