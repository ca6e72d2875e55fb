"""The interpreter of PTX (tests/ptx) finds faults planted in a program written by hand; needs no nvcc."""

from __future__ import annotations

import ctypes
import re
from pathlib import Path

import numpy as np
import pytest
from ptx import build

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.native]

PROGRAM = (Path(build.__file__).parent / "total.ptx").read_text()
GROUPS, THREADS = 5, 64


class Interpreter:
    def __init__(self) -> None:
        self._library = ctypes.CDLL(str(build.interpreter() / "ptx.so"))
        self._library.ptx_error.restype = ctypes.c_char_p
        self._library.ptx_array.argtypes = (ctypes.c_void_p, ctypes.c_uint64)

    def launch(self, path: Path, kernel: str, *arrays: np.ndarray, threads: int = THREADS) -> str:
        """Runs a kernel on these arrays alone; returns its fault, or nothing."""
        self._library.ptx_forget_arrays()
        for array in arrays:
            self._library.ptx_array(array.ctypes.data, array.nbytes)
        addresses = [ctypes.c_uint64(array.ctypes.data) for array in arrays]
        arguments = (ctypes.c_void_p * len(arrays))(*map(ctypes.addressof, addresses))
        failed = self._library.ptx_load(str(path).encode()) or self._library.ptx_launch(
            kernel.encode(), GROUPS, threads, 0, arguments
        )
        return self._library.ptx_error().decode() if failed else ""


@pytest.fixture(scope="module")
def interpreter() -> Interpreter:
    return Interpreter()


def run(interpreter: Interpreter, folder: Path, name: str, program: str) -> tuple[str, int]:
    """Returns the fault of ``program``, under a ``name`` of its own, and the sum that it leaves."""
    path = folder / f"{name}.ptx"
    path.write_text(program.replace(".entry total", f".entry {name}"))
    x = np.arange(GROUPS * THREADS, dtype=np.uint32) ** 2
    partial, ticket, out = np.zeros(GROUPS, np.uint32), np.zeros(1, np.uint32), np.zeros(1, np.uint32)
    return interpreter.launch(path, name, x, partial, ticket, out), int(out[0])


def test_a_sound_program_runs(interpreter: Interpreter, tmp_path: Path) -> None:
    n = GROUPS * THREADS
    assert run(interpreter, tmp_path, "sound", PROGRAM) == ("", (n - 1) * n * (2 * n - 1) // 6)


SHUFFLE = "shfl.sync.bfly.b32 %r12, %r11, 2, 31, -1;"
FAULTS = {
    "no_syncwarp": ("bar.warp.sync -1;", "", "race: read after write by another lane without __syncwarp"),
    # Which of two warps comes first decides what is seen of a missing barrier.
    "no_syncthreads": (
        "bar.sync 0;",
        "",
        "(read after write by another warp without __syncthreads|that nobody wrote)",
    ),
    "no_ldcg": (".cg", "", "race: read after write by another group"),
    "one_place_for_all_groups": (
        "add.s64 %rd8, %rd2, %rd7;",
        "mov.u64 %rd8, %rd2;",
        "race: write after write by another group",
    ),
    "unwritten": ("st.shared.u32 [%r7], %r4;", "", "read of shared memory that nobody wrote"),
    "misaligned": ("[%rd6];", "[%rd6+2];", "misaligned access of 4 bytes"),
    "outside": (
        "[%rd6];",
        "[%rd6+4];",
        "outside every array, 1280 bytes behind the start of one of 1280 bytes",
    ),
    "outside_shared": ("[sums+4]", "[sums+8]", "byte 264 of 264 bytes of shared memory"),
    "divergent_shuffle": (
        SHUFFLE,
        f"setp.lt.u32 %p5, %r1, 7;\n@%p5 bra $L_left;\n{SHUFFLE}",
        "lanes of a warp wait here for others that never come",
    ),
    "wrong_mask": (SHUFFLE, SHUFFLE.replace("-1", "65535"), "a warp function whose mask leaves it out"),
    "divergent_barrier": (
        "bar.sync 0;",
        "setp.lt.u32 %p5, %r1, 7;\n@%p5 bra $L_other;\nbar.sync 0;\n$L_other:\nbar.sync 0;",
        "lanes of a warp wait here for others that never come",
    ),
    "ended_before_barrier": (
        "bar.sync 0;",
        "setp.ge.u32 %p5, %r1, 32;\n@%p5 bra $L_end;\nbar.sync 0;",
        "__syncthreads after threads of the group have ended",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(interpreter: Interpreter, tmp_path: Path, name: str) -> None:
    sound, spoilt, message = FAULTS[name]
    assert PROGRAM.count(sound) == 1
    fault, _ = run(interpreter, tmp_path, name, PROGRAM.replace(sound, spoilt))
    assert re.search(message, fault), fault


def test_unknown_instructions_are_named(interpreter: Interpreter, tmp_path: Path) -> None:
    program = PROGRAM.replace("membar.gl;", "add.ftz.f32 %r24, %r24, %r24;")
    assert "unknown instruction: 'add.ftz.f32" in run(interpreter, tmp_path, "unknown", program)[0]
