"""The programs of the last release's manual and examples run, and its names and flags exist.

Only an entry in tests/released/manual/breaks.toml excuses a break.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from released import archives, manual

pytestmark = pytest.mark.released

ROOT = Path(__file__).parents[2]
PROGRAMS = manual.read_programs()
BREAKS = manual.read_breaks()


def test_the_names_and_flags_exist() -> None:
    missing = {name for name in manual.read_names() if not manual.is_offered(name)}
    assert missing == {each.of for each in BREAKS} - PROGRAMS.keys()


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(script, marks=[pytest.mark.exhaustive] if program.is_long else [])
        for script, program in PROGRAMS.items()
    ],
)
def test_a_program_runs(script: str, tmp_path: Path) -> None:
    sources, folder = tmp_path / "sources", tmp_path / "folder"
    archives.unpack(manual.FOLDER / "sources.tar.xz", sources)
    text = (sources / script).read_text()
    for old, new in (pair for each in BREAKS if each.of == script for pair in each.upgrade):
        assert old in text
        text = text.replace(old, new)
    (sources / script).write_text(text)
    folder.mkdir()
    manual.run(PROGRAMS[script], sources, folder)


def test_the_changelog_lists_each_break() -> None:
    newest_section = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    for each in BREAKS:
        assert each.changelog, each.of
        assert each.changelog in newest_section, each.of
        assert bool(each.upgrade) == (each.of in PROGRAMS), each.of


def test_the_next_freeze_finds_all_examples_and_the_scripts_of_the_manual() -> None:
    examples = {path.stem for path in (ROOT / "examples").glob("*.py")} - {"demo_results"}
    assert examples == manual.EXAMPLES.keys()
    assert manual.read_page_scripts(ROOT).keys() == manual.PAGES.keys()


def test_the_next_freeze_finds_the_names_and_flags_that_exist(tmp_path: Path) -> None:
    (tmp_path / "PACKAGE.md").write_text(
        "`dance data fetch labs`, `dance fit photos --turn --gone` and `dance gone`"
    )
    (tmp_path / "README.md").write_text("from dance.ddp import attach, gone\ndd.broadcast(x); dance.gone(x)")
    found = set(manual.find_names(tmp_path))
    assert found >= {
        "dance data fetch",
        "dance fit --turn",
        "dance.ddp.attach",
        "dance.distributed.broadcast",
    }
    assert not [name for name in found if "gone" in name or "LinkMeter" in name]


@pytest.mark.processes
def test_an_error_at_one_rank_ends_the_others_and_fails(tmp_path: Path) -> None:
    script = "import os, signal\nassert os.environ['RANK'] == '0', 'refused'\nsignal.pause()\n"
    (tmp_path / "script.py").write_text(script)
    with pytest.raises(AssertionError, match=r"(?s)rank 1 ends with 1.*refused"):
        manual.run(manual.Program(["script.py"], 2), tmp_path, tmp_path)
