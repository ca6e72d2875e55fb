"""Checks the counts that keep the centre small and closed (ARCHITECTURE.md). `make lint` runs it.

    python tests/house/counts.py        prints each count beside its limit; -v also lists the files

A limit may only fall. Code is the lines with a token, without docstrings, so rewording changes no count.
"""

from __future__ import annotations

import ast
import io
import multiprocessing
import re
import sys
import tempfile
import threading
import tokenize
from collections.abc import Callable, Collection, Iterator
from functools import cache
from pathlib import Path
from typing import Any

PACKAGE = Path(__file__).resolve().parents[2] / "dance"
FILES = sorted(PACKAGE.rglob("*.py"))
APPLICATIONS = ("gan", "data", "race", "cli", "sites", "patches")
LIBRARY = [each for each in FILES if each.relative_to(PACKAGE).parts[0] not in APPLICATIONS]
ABOVE_CODECS = [each for each in LIBRARY if PACKAGE / "codecs" not in each.parents]
CENTRE = """codecs/base codecs/packet codecs/coding codecs/feedback distributed/collectives
    distributed/request distributed/buffers distributed/transport distributed/execution
    distributed/gloo/all_reduce distributed/exchange/message policy/base"""
# What files do, as a pattern; the files among which they are counted; and how many may do it.
PATTERNS = [
    ("post point-to-point messages", r"dist\.i?(send|recv)\b|group\.(send|recv)\b|group, what\)", FILES, 7),
    (
        "use private parts of c10d",
        r"c10d\._|_distributed_c10d|\._get_backend\(|_set_default_timeout",
        FILES,
        1,
    ),
    ("search the garbage collector", r"gc\.get_(objects|referrers)", FILES, 1),
    ("use the sites of a group", r"\b(hierarchy_of|Hierarchy|SitesOver|TwoLevelCall)\b", FILES, 5),
    ("ask for an invitation, in the library", r"(?<!def )is_invited\(\)", LIBRARY, 0),
    ("name the painter's constant", r"\bPAINTER\b", FILES, 3),
    ("use private members of a replica's owner", r"\b_?(local|node|fresh)\._[a-z]", LIBRARY, 0),
    ("pass settings as an unpacked tuple", r"[(\s]\*(options|rest|seeds)[,)]", ABOVE_CODECS, 0),
]
LOADED = {"dance.distributed": 6200, "dance.ddp": 7500, "dance.local_sgd": 8500}
# The files that a repeated call enters outside of dance.codecs, and their code.
ENTERED = {"all_reduce": (13, 2300), "a backward pass of DDP": (19, 3300), "a round of LocalSGD": (23, 3700)}


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


@cache
def code(path: Path) -> int:
    lines = set()
    for token in tokenize.generate_tokens(io.StringIO(path.read_text(encoding="utf-8")).readline):
        if token.string.strip() and token.type != tokenize.COMMENT:
            lines.update(range(token.start[0], token.end[0] + 1))
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            lines.difference_update(range(node.lineno, (node.end_lineno or 0) + 1))
    return len(lines)


def imported(nodes: list[ast.stmt]) -> Iterator[str]:
    """Yields the names that a module imports when it is loaded."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{each.name}" for each in node.names)
        elif isinstance(node, (ast.With, ast.Try)):
            yield from imported(node.body)


def loaded(name: str, found: set[Path]) -> set[Path]:
    """Adds the files that importing ``name`` loads to ``found``, and returns that."""
    top, *parts = name.split(".")
    for end in range(len(parts) + 1) if top == "dance" else ():
        place = PACKAGE.joinpath(*parts[:end])
        for path in {place / "__init__.py", place.with_suffix(".py")}.intersection(FILES) - found:
            found.add(path)
            for each in imported(tree(path).body):
                loaded(each, found)
    return found


def entered(rank: int, folder: str, results: Any) -> None:
    import torch
    import torch.distributed as dist

    import dance

    names: set[str] = set()
    threading.setprofile(note := lambda frame, *_: names.add(frame.f_code.co_filename))
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
    dance.ddp.attach(ddp, codec="int8")
    calls: list[Callable[[], object]] = [
        lambda: dance.distributed.all_reduce(torch.ones(1 << 16), codec="int8"),
        lambda: ddp(torch.ones(1, 256)).sum().backward(),
        dance.local_sgd.LocalSGD(torch.nn.Linear(256, 256), every=1, codec="int8").step,
    ]
    found = []
    for call in calls:
        for _ in range(4):  # the last one counts
            names.clear()
            sys.setprofile(note)
            call()
            sys.setprofile(None)
        paths = {Path(each).resolve() for each in [*names]}.intersection(FILES)
        found.append([each for each in paths if PACKAGE / "codecs" not in each.parents])
    results.put(found)
    dist.destroy_process_group()


def counts() -> Iterator[tuple[str, int, int, Collection[Path]]]:
    """Yields each count's name, value and limit, and its files."""
    centre = [PACKAGE / f"{name}.py" for name in CENTRE.split()]
    yield "code of the centre", sum(map(code, centre)), 2100, centre
    for name, pattern, among, limit in PATTERNS:
        found = [each for each in among if re.search(pattern, each.read_text(encoding="utf-8"))]
        yield f"files that {name}", len(found), limit, found
    local = PACKAGE / "local_sgd" / "local.py"
    [facade] = [each for each in tree(local).body if getattr(each, "name", "") == "LocalSGD"]
    stored = [each for each in ast.walk(facade) if isinstance(getattr(each, "ctx", None), ast.Store)]
    own = {
        each.attr for each in stored if isinstance(each, ast.Attribute) and ast.unparse(each.value) == "self"
    }
    yield "attributes of LocalSGD", len(own), 12, [local]
    yield "bases of LocalSGD", len(getattr(facade, "bases", ())), 1, [local]
    for name, limit in LOADED.items():
        files = loaded(name, set())
        yield f"code that {name} loads", sum(map(code, files)), limit, files
    import torch._dynamo  # noqa: F401  # DDP imports it: once, not in each rank

    fork = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder:
        results = fork.Queue()
        for rank in range(2):
            fork.Process(target=entered, args=(rank, folder, results), daemon=True).start()
        found, _ = (results.get(timeout=300) for _ in range(2))
    for (name, limits), files in zip(ENTERED.items(), found, strict=True):
        yield f"files that {name} enters", len(files), limits[0], files
        yield "  their code", sum(map(code, files)), limits[1], ()


def main() -> int:
    over = 0
    for name, value, limit, files in counts():
        over += value > limit
        print(f"{name:<60}{value:>6} of {limit:<6}{'TOO MANY' if value > limit else ''}".rstrip(), flush=True)
        if files and (value > limit or "-v" in sys.argv):
            print("   ", *sorted(each.relative_to(PACKAGE) for each in files))
    if over:
        print("Let the feature wrap the centre, or import it where it is used; see ARCHITECTURE.md.")
    return int(over > 0)


if __name__ == "__main__":
    sys.exit(main())
