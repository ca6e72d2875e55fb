"""Builds what the tests of PTX run, once for its content, below build/ptx.

The interpreter needs a C++ compiler alone. `core` links it to the objects of the project's last build, where
those have a CUDA half, so that nothing of dance is compiled again.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build" / "ptx"
SOURCES = ROOT / "tests" / "ptx"
HOPPER = "sm_90"
T4 = "sm_75"  # it has no instructions for fp8, bfloat16 and the reductions of a warp
# Signed overflow wraps around in PTX, and a * b + c is rounded twice.
FLAGS = ("-std=c++17", "-O2", "-fwrapv", "-ffp-contract=off", "-fPIC", "-fvisibility=hidden")


def run(*command: str | Path) -> str:
    """Returns what a command prints; fails the test with its errors."""
    done = subprocess.run([*map(str, command)], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def compiler() -> str:
    found = shutil.which("c++")
    if found is None:
        pytest.skip("no C++ compiler (c++) on PATH")
    return found


def _once(name: str, inputs: Iterable[Path], make: Callable[[Path], None]) -> Path:
    """Returns the folder that ``make`` has filled from these files, by content; removes older ones."""
    digest = hashlib.blake2b(repr(FLAGS).encode(), digest_size=8)
    for path in sorted(inputs):
        digest.update(path.read_bytes())
    FOLDER.mkdir(parents=True, exist_ok=True)
    with open(FOLDER / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        made = FOLDER / f"{name}-{digest.hexdigest()}"
        if not made.exists():
            for old in FOLDER.glob(f"{name}-*"):
                shutil.rmtree(old)
            unfinished = FOLDER / f"{name}-unfinished"
            unfinished.mkdir()
            make(unfinished)
            unfinished.rename(made)
    return made


def compile_all(sources: Iterable[Path], folder: Path, *options: str) -> None:
    def one(source: Path) -> None:
        run(compiler(), *FLAGS, *options, "-c", source, "-o", folder / f"{source.stem}.o")

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        list(pool.map(one, sources))


def interpreter() -> Path:
    """Returns a folder with the interpreter's objects and, of these, the library ptx.so."""

    def make(folder: Path) -> None:
        compile_all(SOURCES.glob("*.cpp"), folder)
        run(compiler(), "-shared", *folder.glob("*.o"), "-o", folder / "ptx.so")

    return _once("interpreter", [*SOURCES.glob("*.cpp"), *SOURCES.glob("*.h")], make)


def objects() -> list[Path]:
    """Returns the objects of dance's last build; skips if that has no CUDA half or is out of date."""
    built = [path.parents[2] for path in ROOT.glob("build/*/CMakeFiles/dance_core.dir/cuda/encode.cu.o")]
    if not built:
        pytest.skip("no build of dance with its CUDA half (nvcc) lies in build/")
    newest = max(built, key=lambda folder: (folder / "dance_core.dir/cuda/encode.cu.o").stat().st_mtime)
    found = [
        *newest.glob("dance_core.dir/csrc/**/*.o"),
        *newest.glob("dance_core.dir/cuda/*.o"),
        *newest.glob("_core.dir/Unity/*.o"),
        *newest.glob("dance_cpu_*.dir/csrc/**/*.o"),
        *newest.glob("dance_patches_*.dir/csrc/**/*.o"),
    ]
    kernels = [path.stat().st_mtime for path in found if path.name.endswith(".cu.o")]
    if max(path.stat().st_mtime for path in ROOT.glob("cuda/*")) > max(kernels):
        pytest.skip("cuda/ has changed since dance was built: run make test")
    return found


def cuobjdump() -> Path:
    """Returns NVIDIA's tool that reads PTX from what nvcc has made; part of the extra dev."""
    place = Path(sysconfig.get_paths()["purelib"]).glob("nvidia/*/bin/cuobjdump")
    on_path = shutil.which("cuobjdump")
    found = Path(on_path) if on_path else next(place, None)
    if found is None:
        pytest.skip("no cuobjdump: pip install nvidia-cuda-cuobjdump")
    return found


def extract_ptx(program: Path) -> None:
    """Writes the PTX in ``program`` beside it, into a file for each architecture."""
    modules: dict[str, list[str]] = {}
    for module in re.split(r"(?=\n\.version)", run(cuobjdump(), "-ptx", program)):
        if target := re.search(r"^\.target (sm_\d+)", module, re.MULTILINE):
            modules.setdefault(target[1], []).append(module)
    for architecture, texts in modules.items():
        (program.parent / f"{architecture}.ptx").write_text("".join(texts))


def find_ptx(folder: Path, architecture: str | None = None) -> Path:
    """Returns a file of `extract_ptx`: by default that of DANCE_PTX_ARCHITECTURE, or else of `HOPPER`."""
    path = folder / f"{architecture or os.environ.get('DANCE_PTX_ARCHITECTURE', HOPPER)}.ptx"
    if not path.exists():
        pytest.skip(
            f"the last build has no PTX for {path.stem}: set DANCE_CUDA_ARCHITECTURES='75-virtual;90' in "
            "cmake.define and build again"
        )
    return path


def core(architecture: str | None = None) -> tuple[Path, Path]:
    """Returns dance's extension module with the interpreter as its GPU, and the file with the PTX."""
    parts, device = objects(), interpreter()

    def make(folder: Path) -> None:
        run(compiler(), "-shared", "-pthread", *parts, *device.glob("*.o"), "-o", folder / "_core.so")
        extract_ptx(folder / "_core.so")

    folder = _once("core", [*parts, device / "ptx.so", Path(__file__)], make)
    return folder / "_core.so", find_ptx(folder, architecture)


def require_machine_code() -> None:
    """Skips unless the last build has machine code, which alone shows the registers of a kernel."""
    if "REG:" not in run(cuobjdump(), "-res-usage", core()[0]):
        pytest.skip(
            "the last build has PTX alone: set DANCE_CUDA_ARCHITECTURES='75-virtual;90' in cmake.define"
        )


def comparison(architecture: str | None = None) -> tuple[Path, Path]:
    """Returns the program of tests/emulated_cuda that compares the backends, and the file with the PTX."""
    parts, device, ptx = objects(), interpreter(), core(architecture)[1]
    emulated = ROOT / "tests" / "emulated_cuda"
    linked = [path for path in parts if "_core.dir" not in path.parts]

    def make(folder: Path) -> None:
        compile_all([emulated / "compare.cpp"], folder, f"-I{emulated}", f"-I{ROOT / 'csrc'}", f"-I{ROOT}")
        run(
            compiler(),
            "-pthread",
            *folder.glob("*.o"),
            *linked,
            *device.glob("*.o"),
            "-o",
            folder / "compare",
        )

    return _once("comparison", [*parts, device / "ptx.so", *emulated.iterdir()], make) / "compare", ptx
