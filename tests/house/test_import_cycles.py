"""No module of the package or the benchmarks imports itself through others, even in a function."""

from __future__ import annotations

import ast
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

ROOT = Path(__file__).parents[2]
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in ("dance", "benchmarks")
    for path in (ROOT / package).rglob("*.py")
}


def _imported(path: Path) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            names = (f"{node.module}.{each.name}" for each in node.names)
            found |= {name if name in FILES else str(node.module) for name in names}
    return found & FILES.keys()


def test_imports_have_no_cycle() -> None:
    """`dance` itself offers all packages by name, and they ask it for the version."""
    TopologicalSorter({name: _imported(path) - {"dance"} for name, path in FILES.items()}).prepare()
