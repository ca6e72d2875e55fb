"""The map of a package, in the docstring of its `__init__.py`, names all of its modules and subpackages."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOP = ROOT / "dance"
MIN_MODULES = 6  # a smaller package needs no map
FIRST_COLUMN = re.compile(r"^ *(\w+/?(?:, \w+/?)*)  ", re.MULTILINE)
IN_TEXT = re.compile(r"`(\w+)(?:/|\.\w+)?`|\b(\w+)\.py\b")


def list_modules(package: Path) -> set[str]:
    files = {path.stem for path in package.glob("*.py") if not path.stem.startswith("__")}
    return files | {path.parent.name for path in package.glob("*/__init__.py")}


def find_names(text: str) -> set[str]:
    """Returns the names in the first column of a table, in backticks, or before ".py"."""
    in_columns = {name for column in FIRST_COLUMN.findall(text) for name in re.findall(r"\w+", column)}
    return in_columns | {quoted or file for quoted, file in IN_TEXT.findall(text)}


PACKAGES = sorted(path.parent for path in TOP.rglob("__init__.py"))
MAPPED = [package for package in PACKAGES if package != TOP and len(list_modules(package)) >= MIN_MODULES]


@pytest.mark.parametrize("package", MAPPED, ids=lambda package: package.relative_to(TOP).as_posix())
def test_a_map_names_every_module(package: Path) -> None:
    tree = ast.parse((package / "__init__.py").read_text(encoding="utf-8"))
    missing = list_modules(package) - find_names(ast.get_docstring(tree, clean=False) or "")
    assert not missing, f"add these to the docstring of {package.name}/__init__.py: {sorted(missing)}"


def test_the_layout_names_every_module_of_the_top_package() -> None:
    page = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    layout = page.partition("\n## Layout\n")[2].partition("\n| in `csrc/`")[0]
    paths = " ".join(line.split("|")[2] for line in layout.splitlines() if line.startswith("|"))
    missing = list_modules(TOP) - set(re.findall(r"`(\w+)[/.]", paths))
    assert not missing, f"add these to the layout in ARCHITECTURE.md: {sorted(missing)}"


def test_a_word_in_a_sentence_names_no_module() -> None:
    text = "The state of a link.\n\n    one, two/   the base, with `three`\n\nSee four.py and `five.Class`."
    assert find_names(text) == {"one", "two", "three", "four", "five"}
