"""Collects the scripts of the catalogue from a tree, and records its programs for a release."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from released.programs import records
from released.programs.catalogue import PAGES, SHORTER
from released.programs.program import Program

SCRIPTS = Path(__file__).with_name("scripts")


def read_page_scripts(root: Path) -> dict[str, str]:
    """Returns the text of each whole program of the manual, by its name."""
    scripts = {}
    for name, (page, words) in PAGES.items():
        blocks = re.findall(r"^```python\n(.*?)^```", (root / page).read_text(), re.DOTALL | re.MULTILINE)
        matches = [block for block in blocks if words in block]
        if len(matches) != 1:
            raise ValueError(
                f"{page}: {len(matches)} blocks contain {words!r}; correct PAGES of catalogue.py"
            )
        scripts[name] = matches[0].replace(*SHORTER)
    return scripts


def collect_sources(root: Path, sources: Path) -> None:
    shutil.copytree(SCRIPTS, sources / "scripts")
    shutil.copytree(root / "examples", sources / "examples")
    (sources / "pages").mkdir()
    for name, text in read_page_scripts(root).items():
        (sources / "pages" / f"{name}.py").write_text(text)


def write(release: Path, root: Path, programs: Mapping[str, Program]) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        unpacked = Path(scratch)
        collect_sources(root, unpacked / "sources")
        recorded = {name: records.record(name, program, unpacked) for name, program in programs.items()}
        records.write(release, recorded, unpacked)
