"""The opening comment of each kernel names its oracle, and the test that compares the two."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
POINTER = re.compile(r"^// Oracle: (?:.* )?(\S+)\. Test: (\S+)\.$", re.MULTILINE)


def read_pointers() -> dict[Path, tuple[str, ...]]:
    sources = [
        path
        for top in ("csrc", "cuda")
        for path in (ROOT / top).rglob("*")
        if path.is_file() and path.suffix != ".md"
    ]
    matches = {path: POINTER.search(path.read_text().partition("\n#")[0]) for path in sources}
    return {path: match.groups() for path, match in matches.items() if match}


def test_every_codec_and_kernel_names_an_oracle() -> None:
    codecs = set(ROOT.glob("csrc/codecs/*.h")) - {ROOT / "csrc/codecs/list.h"}
    cpu_kernels = set(ROOT.glob("csrc/**/*kernels.cpp"))
    gpu_kernels = {path for path in ROOT.glob("cuda/*") if "__global__" in path.read_text()}
    assert (codecs | cpu_kernels | gpu_kernels) - read_pointers().keys() == set()


def test_the_named_oracles_and_tests_exist() -> None:
    names = {name for pointer in read_pointers().values() for name in pointer}
    assert {name for name in names if not (ROOT / name).is_file()} == set()
