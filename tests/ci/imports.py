"""Reads which files import which, and finds how far each file is from a change.

The *distance* of a file is the least number of package borders that its imports cross to reach a changed
file. The imports of tests and their helpers cross none. Tests are no package, so grimp cannot read them.
"""

from __future__ import annotations

import heapq
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from posixpath import dirname

_FOLDERS = ("dance", "benchmarks", "tests")
_FRONT = "dance/__init__.py"  # offers every package by name, so it would connect all of them
# Patterns read the files much faster than a parser, and also find the scripts that tests hold as text.
_IMPORT = re.compile(r"^ *(?:from ([\w.]+) )?import (\([^)]*\)|.*)", re.MULTILINE)
_ALIAS_OR_COMMENT = re.compile(r" as \w+|#.*")
_DOCSTRING = re.compile(r'""".*?"""', re.DOTALL)
# Tests use `dance.ddp.attach` after `import dance`. A quote before such a name makes it a mere mention.
_USED_NAME = re.compile(r"""(?<![\w"'`])dance(?:\.\w+)+""")


def read_importers(root: Path) -> dict[str, set[str]]:
    """Returns the files that import each file. All paths are relative to ``root``."""
    files = [file for folder in _FOLDERS for file in (root / folder).rglob("*.py")]
    texts = {file.relative_to(root).as_posix(): file.read_text() for file in files}
    imports = {path: set(_list_imported_names(path, text)) for path, text in texts.items()}
    origins = _find_origins(imports)
    test_folders = sorted({dirname(path) for path in texts if path.startswith("tests/")})
    importers = defaultdict(set)
    for path, names in imports.items():
        folders = [""]
        if path.startswith("tests/"):
            folders += [dirname(path), "tests/support", *test_folders]
            names.update(_USED_NAME.findall(texts[path]))
            names.update([origins[name] for name in names if name in origins])
        for name in names:
            imported = _find_file(name, folders, texts)
            if imported not in (None, _FRONT):
                importers[imported].add(path)
    return dict(importers)


def _list_imported_names(path: str, text: str) -> Iterator[str]:
    """Yields the dotted names of all imports, also of those in functions, but not in dance's examples."""
    if path.startswith("dance/"):
        text = _DOCSTRING.sub("", text)
    for module, names in _IMPORT.findall(text):
        for name in re.findall(r"[\w.]+", _ALIAS_OR_COMMENT.sub("", names)):
            yield f"{module}.{name}" if module else name


def _find_origins(imports: Mapping[str, Iterable[str]]) -> dict[str, str]:
    """Maps the names that packages offer, such as `dance.gan.attach`, to those in their own modules."""
    origins = {}
    for path, names in imports.items():
        if path.endswith("/__init__.py"):
            package = dirname(path).replace("/", ".")
            origins.update({f"{package}.{name.rpartition('.')[2]}": name for name in sorted(names)})
    return origins


def _find_file(name: str, folders: Iterable[str], paths: Collection[str]) -> str | None:
    """Returns the file of the module that is or defines ``name``, from the first folder that has one."""
    stem = name.replace(".", "/")
    endings = [module + end for module in (stem, dirname(stem)) if module for end in (".py", "/__init__.py")]
    candidates = (f"{folder}/{ending}".lstrip("/") for folder in folders for ending in endings)
    return next((path for path in candidates if path in paths), None)


def find_distances(changed_paths: Iterable[str], importers: Mapping[str, Collection[str]]) -> dict[str, int]:
    """Returns the distance of each file that has changed, or that imports a changed one through any chain."""
    distances: dict[str, int] = {}
    queue = sorted((0, path) for path in changed_paths)
    while queue:
        distance, path = heapq.heappop(queue)
        if path in distances:
            continue
        distances[path] = distance
        for importer in importers.get(path, ()):
            crosses_border = not importer.startswith("tests/") and dirname(importer) != dirname(path)
            heapq.heappush(queue, (distance + crosses_border, importer))
    return distances
