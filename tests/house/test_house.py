"""The rules of the house that no compiler checks: includes, symbols of CPU targets, completeness, imports."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import cases
import pytest
import reference

from dance import codecs
from dance.codecs import _native

ROOT = Path(__file__).parents[2]
INCLUDE = re.compile(r'^\s*#\s*include\s*([<"])([^>"]+)[>"]', re.MULTILINE)
# The folders of csrc/, and cuda/, whose headers each room may include, beside its own.
ROOMS = {
    "base": set(),
    "bandwidth": set(),
    "codecs": {"base"},
    "cpu": {"base", "codecs", "codec_api"},
    "patches": {"base", "cpu"},
    "lowrank": {"base", "cpu"},
    "images": {"base", "cpu", "header"},
    "networks": {"base", "cpu", "lowrank"},
    "cuda": {"base", "codecs", "codec_api", "patches", "lowrank", "images"},
    "codec_api": {"base", "codecs", "cpu", "cuda"},
    "header": {"base", "codecs", "codec_api", "patches"},
    "messages": {"base", "cpu", "header", "codec_api", "patches"},
    "bindings": {
        "base",
        "cpu",
        "cuda",
        "header",
        "codec_api",
        "patches",
        "lowrank",
        "messages",
        "bandwidth",
        "images",
        "networks",
    },
}
SOURCES = [
    path
    for top in ("csrc", "cuda")
    for path in sorted((ROOT / top).rglob("*"))
    if path.is_file() and path.suffix != ".md"
]


def room_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix().removeprefix("csrc/").partition("/")[0].partition(".")[0]


def test_the_top_level_is_the_one_that_the_owner_fixed() -> None:
    for name in ("pyproject.toml", "CMakeLists.txt", "README.md"):
        assert (ROOT / name).is_file(), name
    for name, pattern in [("csrc", "*.cpp"), ("cuda", "*.cu"), ("dance", "*.py"), ("benchmarks", "*.py")]:
        assert any((ROOT / name).glob(pattern)), name
    assert (ROOT / "tests" / "conftest.py").is_file()
    assert {path.parent for path in SOURCES if path.suffix == ".cu"} == {ROOT / "cuda"}


def includes(path: Path) -> list[tuple[str, str]]:
    return INCLUDE.findall(path.read_text())


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: str(path.relative_to(ROOT)))
def test_includes_point_one_way(path: Path) -> None:
    room = room_of(path)
    for bracket, name in includes(path):
        if bracket == '"':
            included = ROOT / name if name.startswith("cuda/") else ROOT / "csrc" / name
            other = room_of(included)
            assert included.exists(), f"{name}: write paths from csrc/, or cuda/ from the root"
            assert other == room or other in ROOMS[room], f"{room} must not include {name}"
        else:
            assert not name.startswith(("torch/", "ATen/", "c10/")), f"{name}: the core is free of torch"
            assert room == "bindings" or not name.startswith(("pybind11", "Python.h")), (
                f"{room} includes {name}"
            )
            assert room == "cuda" or not name.startswith("cuda"), f"{room} includes {name}"


def test_what_is_compiled_per_target_includes_no_containers_and_no_other_room() -> None:
    todo = {
        ROOT / "csrc" / "cpu" / name for name in ("kernels.cpp", "select_kernels.cpp", "rice/kernels.cpp")
    }
    rooms = ("patches", "lowrank", "images", "messages", "networks")
    todo |= {ROOT / "csrc" / room / "kernels.cpp" for room in rooms}
    seen: set[Path] = set()
    while todo:
        path = todo.pop()
        seen.add(path)
        assert room_of(path) in ("base", "codecs", "cpu", *rooms), path
        for bracket, name in includes(path):
            if bracket == '"':
                todo |= {ROOT / "csrc" / name} - seen
            else:
                # The functions of the intrinsics' headers are always inlined; they leave no symbol to merge.
                # type_traits has none.
                allowed = ("cstdint", "cstring", "cstddef", "type_traits", "immintrin.h", "arm_neon.h")
                assert name in allowed, f"{path}: <{name}> may bring inline functions"


def build_dir() -> Path | None:
    named = os.environ.get("DANCE_BUILD_DIR")
    candidates = [Path(named)] if named else sorted((ROOT / "build").glob("cp*/"))
    found = [path for path in candidates if any(path.rglob("kernels.cpp.o"))]
    return found[-1] if found else None


def test_objects_of_cpu_targets_have_no_weak_symbols() -> None:
    """The linker keeps one copy of a weak symbol for all targets, even one for AVX-512 (xsimd #1311)."""
    build = build_dir()
    if build is None:
        pytest.skip("no build directory with objects: set DANCE_BUILD_DIR or make an editable install")
    objects = sorted(path for path in build.rglob("*kernels.cpp.o") if "dance_cpu_" in str(path))
    assert len(objects) == 7 * len(_native.info()["cpu_targets"])  # the sources in cmake/cpu_targets.cmake
    for path in objects:
        listing = subprocess.run(["nm", str(path)], capture_output=True, text=True, check=True).stdout
        symbols = [line.split(maxsplit=2)[-2:] for line in listing.splitlines()]
        weak = [name for kind, name in symbols if kind in "WwVvu"]
        assert not weak, f"{path}: {weak}"
        defined = [name for kind, name in symbols if kind in "TDBR"]
        assert len(defined) == 1, (
            f"{path}: only the table of the target may be seen from outside, got {defined}"
        )
        undefined = {name for kind, name in symbols if kind == "U"}
        plain = {"memcpy", "memset", "memmove", "__stack_chk_fail", "_GLOBAL_OFFSET_TABLE_", "__popcountdi2"}
        assert undefined <= plain, undefined


def test_every_codec_is_complete() -> None:
    """A codec of csrc/codecs/list.h needs its Python value, its oracle and its section in the format."""
    document = (ROOT / "csrc" / "spec" / "format.md").read_text()
    native = {entry["name"]: entry["id"] for entry in _native.codecs()}
    values = {kind.name: kind.id for kind in codecs.CODECS}
    for name in values.keys() | reference.IDS.keys():
        assert name in native, f"{name} is not built: csrc/codecs/list.h"
    headings = " ".join(re.findall(r"^### .*$", document, re.MULTILINE))
    for name, number in native.items():
        assert values.get(name) == number, f"{name} has no value of number {number}: dance/codecs"
        assert reference.IDS.get(name) == number, f"{name} has no oracle of number {number}: tests/reference"
        assert f"`{name}`" in headings, f"{name} has no section: csrc/spec/format.md"
        row = f"| {number} | `{name}` |"
        assert row in document, f"{name} has no row {row!r} among the payloads: csrc/spec/format.md"


def test_every_codec_is_compared_with_the_oracle() -> None:
    compared = {case.codec.partition(":")[0] for case in cases.all_cases()}
    assert compared == {kind.name for kind in codecs.CODECS}


# ---- documents


DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "benchmarks").rglob("*.md")])
DOCUMENTS += sorted(ROOT.glob("csrc/spec/*.md"))


def code_of(text: str) -> Iterator[str]:
    """Lines of code blocks, and what stands between backticks elsewhere."""
    for i, part in enumerate(re.split(r"^```.*$", text, flags=re.MULTILINE)):
        yield from part.splitlines() if i % 2 else re.findall(r"`([^`]+)`", part)


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_what_documents_name_is_there(path: Path) -> None:
    text = path.read_text()
    targets = set(re.findall(r"^([a-z][a-z-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert targets >= {"help", "test"}
    for code in code_of(text):
        for target in re.findall(r"(?:^|[;&|])\s*make +([a-z][a-z-]*)", code):
            assert target in targets, f"{path.name}: `make {target}` is not in the Makefile"
    for link in re.findall(r"\]\(([^)\s]+)[^)]*\)", re.sub(r"```.*?```", "", text, flags=re.DOTALL)):
        if not re.match(r"[a-z]+:", link):
            name, _, heading = link.partition("#")
            linked = (path.parent / name).resolve() if name else path
            assert linked.exists(), f"{path.name}: {link} leads nowhere"
            if heading:
                lines = re.findall(r"^#+ +(.*?) *$", linked.read_text(), re.MULTILINE)
                anchors = [re.sub(r"[^\w -]", "", line.lower()).replace(" ", "-") for line in lines]
                assert heading in anchors, f"{path.name}: {link} names no heading"


def test_the_table_of_rooms_names_all_of_the_package() -> None:
    _, _, rest = (ROOT / "ARCHITECTURE.md").read_text().partition("\n## Layout\n")
    named = set(re.findall(r"\w+", rest.partition("\n## ")[0]))
    there = {path.stem for path in (ROOT / "dance").glob("[a-z]*") if path.is_dir() or path.suffix == ".py"}
    assert there - named == set()


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda path: path.name)
def test_tests_that_documents_name_are_there(path: Path) -> None:
    for file, word in re.findall(r"(tests/[\w/]+\.py)(?:\s+-k\s+(\w+))?", path.read_text()):
        assert (ROOT / file).exists(), f"{path.name}: {file} is not there"
        tests = re.findall(r"^def (test_\w+)", (ROOT / file).read_text(), re.MULTILINE)
        assert not word or any(word in test for test in tests), f"{path.name}: {file} has no test {word!r}"


# ---- importing


def python(code: str, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=Path(__file__).parent,  # not the root: the installed package is meant, not the source folder
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.processes
def test_import_needs_numpy_alone() -> None:
    """`make wheels` prints how long it takes."""
    code = """
import sys
before = set(sys.modules)
import dance
third = {name.partition(".")[0] for name in set(sys.modules) - before} - set(sys.stdlib_module_names)
print(*sorted(name for name in third if not name.startswith("_")))
"""
    assert python(code).split() == ["dance", "numpy"]


@pytest.mark.processes
def test_everything_but_torch_works_without_torch() -> None:
    code = """
import sys
sys.modules["torch"] = None
import numpy as np
import dance
x = np.linspace(-1, 1, 100_000, dtype=np.float32)
for codec in (kind.examples[0] for kind in dance.codecs.CODECS):
    residual = np.zeros_like(x)
    p = dance.encode_feedback(x, residual, codec)
    dance.decode(dance.Packet.from_bytes(p.to_bytes()), out=residual, add=True)
dance.ErrorFeedback("int8").encode(x, "x")
dance.topology, dance.bandwidth, dance.policy
for name in ("gossip", "ChocoGossip"):
    try:
        getattr(dance, name)
    except ImportError as error:
        print(error)
from dance import *
assert encode is dance.encode
assert dance.info()["threads"] >= 1
"""
    assert python(code).count(" needs torch: pip install torch") == 2


@pytest.mark.processes
def test_submodules_are_found_lazily() -> None:
    code = """
import dance
assert "ChocoGossip" in dir(dance)
for name in ("nonsense", "__wrapped__", "_nothing"):
    try:
        getattr(dance, name)
    except AttributeError as error:
        assert name in str(error)
    else:
        raise AssertionError(name)
print(dance.policy.__name__)
"""
    assert python(code) == "dance.policy"


@pytest.mark.processes
@pytest.mark.slow
def test_threads_follow_torch_until_they_are_set() -> None:
    code = """
import numpy as np, dance
print(dance.info()["threads"])
import torch
torch.set_num_threads(3)
print(dance.info()["threads"])
dance.set_num_threads(2)
torch.set_num_threads(1)
dance.encode(torch.zeros(1 << 18), "int8")
print(dance.info()["threads"])
try:
    dance.set_num_threads(0)
except ValueError as error:
    print(error)
"""
    out = python(code, DANCE_NUM_THREADS="5").splitlines()
    assert out[:3] == ["5", "3", "2"]
    assert "at least 1, got 0" in out[3]


@pytest.mark.processes
@pytest.mark.slow
def test_a_thread_of_a_process_group_leaves_the_number_of_threads_alone() -> None:
    """Its callers have set it, and to ask torch for it starts a thread for every packet."""
    code = """
import threading, torch
from dance.codecs import _native
torch.set_num_threads(3)

def work():
    _native.leave_threads_to_others()
    _native.set_num_threads(2)
    _native._syncs_with_torch = True
    _native.sync_threads_with_torch(1 << 20)
    print(_native.info()["threads"])

thread = threading.Thread(target=work)
thread.start()
thread.join()
"""
    assert python(code) == "2"
