"""Other compilers and systems than this machine's compile the core, or are refused with a remedy.

Nothing is optimised or run here, which would take minutes: `make check-compilers` compares the bits.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pybind11 = pytest.importorskip("pybind11")
ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.native, pytest.mark.exhaustive]


def configure(folder, compiler, *settings):
    """Runs CMake on the project, with a compiler that is a command line."""
    wrapper = folder / "c++"
    wrapper.write_text(f'#!/bin/sh\nexec {compiler} "$@"\n')
    wrapper.chmod(0o755)
    settings += (
        f"CMAKE_CXX_COMPILER={wrapper}",
        f"Python_EXECUTABLE={sys.executable}",
        f"pybind11_DIR={pybind11.get_cmake_dir()}",
        "SKBUILD_PROJECT_VERSION=1.0",
        "DANCE_CUDA=OFF",
    )
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    command = [
        shutil.which("cmake", path=path),
        "-S",
        ROOT,
        "-B",
        folder,
        *(f"-D{each}" for each in settings),
    ]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def compile_all(folder, configured):
    """Compiles the kernels of every CPU target without optimisation, and checks all other sources."""
    assert configured.returncode == 0, configured.stderr
    entries = json.loads((folder / "compile_commands.json").read_text())
    sources = {*(ROOT / "csrc").rglob("*.cpp")} - {
        *(ROOT / "csrc" / "bindings").iterdir()
    }  # those are joined
    assert {Path(entry["file"]) for entry in entries} >= sources
    for entry in entries:
        more = ["-O0"] if entry["file"].endswith("kernels.cpp") else ["-fsyntax-only"]
        command = [*shlex.split(entry["command"]), *more]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr


def need(compiler):
    if shutil.which(compiler) is None:
        pytest.skip(f"needs {compiler}: apt-get install g++-11 clang-14")


@pytest.mark.parametrize("compiler", ["g++-11", "clang++-14"])
def test_the_oldest_compilers_compile_the_core(compiler, tmp_path):
    need(compiler)
    compile_all(tmp_path, configure(tmp_path, compiler))


def test_the_core_compiles_for_macos(tmp_path):
    """With macOS's C headers and libc++, which come with Zig, and this machine's Python.h."""
    zig = Path(pytest.importorskip("ziglang").__path__[0])
    headers = ("libcxx/include", "libcxxabi/include", "include", "libc/include/any-macos-any")
    compiler = [zig / "zig", "clang", "-x", "c++", "-target", "arm64-apple-macos12", "-nostdinc"]
    compiler += [f"-isystem{zig / 'lib' / folder}" for folder in headers]
    # In place of the configuration that an installed libc++ has.
    libcxx = ("ABI_VERSION=1", "ABI_NAMESPACE=__1", "HARDENING_MODE=_LIBCPP_HARDENING_MODE_NONE")
    compiler += [f"-D_LIBCPP_{each}" for each in (*libcxx, "PSTL_CPU_BACKEND_SERIAL")]
    system = ("CMAKE_SYSTEM_NAME=Darwin", "CMAKE_SYSTEM_PROCESSOR=arm64", "CMAKE_INSTALL_NAME_TOOL=true")
    unlinked = "CMAKE_TRY_COMPILE_TARGET_TYPE=STATIC_LIBRARY"
    compile_all(tmp_path, configure(tmp_path, shlex.join(map(str, compiler)), *system, unlinked))


@pytest.mark.parametrize(
    ("compiler", "macro", "version", "named"),
    [("g++-11", "__GNUC__", 10, "is GNU 10."), ("clang++-14", "__clang_major__", 13, "is Clang 13.")],
)
def test_older_compilers_are_refused_by_name(compiler, macro, version, named, tmp_path):
    need(compiler)
    done = configure(tmp_path, f"{compiler} -w -U{macro} -D{macro}={version}")
    said = " ".join(done.stderr.split())
    assert done.returncode != 0
    assert "needs GCC 11 or newer, or Clang 14 or newer" in said
    assert named in said


def test_windows_is_sent_to_wsl2_before_a_compiler_is_tried(tmp_path):
    done = configure(tmp_path, "false", "CMAKE_SYSTEM_NAME=Windows")
    assert done.returncode != 0
    assert "WSL2" in done.stderr
    assert "compiler" not in done.stdout
