"""Patches on GPUs: the kernels on emulated warps and as PTX, and their callers on simulated devices."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import simulated_gpu
import torch
from ptx import build

import dance
from benchmarks.gpu_counts.lossless import measure_kernels
from dance.codecs.lossless import CHUNK
from dance.patches import WrongBaseError, apply, cuda, diff, digest

COMPARISON = "tests/emulated_cuda/patches.cpp"
CPU_PARTS = ("/parallel.cpp.o", "/targets.cpp.o", "/dispatch.cpp.o", "dance_cpu_")
INCLUDES = ("-Itests/emulated_cuda", "-Icsrc", "-I.")


def list_objects(*places: str) -> list[Path]:
    return [path for path in build.objects() if any(place in str(path) for place in places)]


def compare(program: Path, **environment: str) -> None:
    ran = subprocess.run(
        [program], env={**os.environ, **environment}, capture_output=True, text=True, check=False
    )
    assert ran.stdout == "900 comparisons, no difference\n", ran.stdout + ran.stderr


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.native
@pytest.mark.exhaustive
def test_kernels_on_an_emulated_device_equal_the_cpu(tmp_path: Path) -> None:
    sources = [COMPARISON, "cuda/patches.cu", "cuda/lossless.cu"]
    sources += (str(path) for path in build.ROOT.glob("csrc/patches/*.cpp") if path.name != "sums.cpp")
    flags = ["-std=c++17", "-O1", "-pthread", "-DDANCE_TARGET=baseline", "-fsanitize=alignment", *INCLUDES]
    parts = list_objects(*CPU_PARTS)
    build.run(build.compiler(), *flags, *parts, "-x", "c++", *sources, "-o", tmp_path / "compare")
    compare(tmp_path / "compare", UBSAN_OPTIONS="halt_on_error=1")


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.native
def test_the_ptx_of_the_kernels_equals_the_cpu(tmp_path: Path) -> None:
    parts = list_objects(
        "/patches.cu.o", "/lossless.cu.o", "/patches/arrays.cpp.o", "dance_patches_", *CPU_PARTS
    )
    flags = ["-std=c++17", "-O1", "-pthread", "-DON_PTX", *INCLUDES]
    build.run(
        build.compiler(),
        *flags,
        COMPARISON,
        *parts,
        *build.interpreter().glob("*.o"),
        "-o",
        tmp_path / "compare",
    )
    build.extract_ptx(tmp_path / "compare")
    for architecture in (build.HOPPER, build.T4):
        compare(tmp_path / "compare", DANCE_PTX=str(build.find_ptx(tmp_path, architecture)))


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.native
def test_packets_of_bfloat16_take_at_most_fifty_instructions_per_element() -> None:
    build.require_machine_code()
    encode, decode = (count.value for count in measure_kernels() if count.subject == "lossless, bfloat16")
    assert 0 < encode <= 50
    assert 0 < decode <= 50


def on_a_gpu() -> None:
    generator = torch.Generator().manual_seed(0)
    masters = {"large": torch.randn(5 * CHUNK + 7, generator=generator), "turned": torch.randn(9, 70).T}
    old = {name: x.bfloat16() for name, x in masters.items()} | {
        "empty": torch.ones(0),
        "gone": torch.ones(3),
    }
    new = {name: (x + 1e-4).bfloat16() for name, x in masters.items()} | {
        "empty": torch.ones(0),
        "more": torch.arange(9),
    }
    before, after = ({name: x.cuda() for name, x in state.items()} for state in (old, new))
    data, address = diff(before, after).to_bytes(), before["large"].data_ptr()
    assert data == diff(old, new).to_bytes()
    assert diff({}, after).to_bytes() == diff({}, new).to_bytes()
    apply(before, data)
    assert (digest(before), before["large"].data_ptr(), before["more"].is_cuda) == (
        digest(new),
        address,
        True,
    )
    with pytest.raises(WrongBaseError, match="different, such as w"):
        apply({"w": after["large"]}, diff({"w": old["large"]}, {"w": -old["large"]}))
    assert digest(after) == digest(new)
    apply(after, diff({}, old))
    assert torch.equal(after["large"].cpu(), old["large"])
    for x in (*old.values(), torch.tensor([torch.nan, -0.0, -torch.inf]).half()):
        packet = dance.encode(x.cuda(), "lossless")
        assert packet.payload.is_cuda
        assert packet.to_bytes() == dance.encode(x, "lossless").to_bytes()
        arrived = dance.Packet.from_parts(packet.header(), packet.payload.clone())
        assert digest({"x": dance.decode(arrived)}) == digest({"x": x.flatten()})
    x, residual = masters["large"].cuda(), torch.ones(5 * CHUNK + 7).cuda()
    packets = [dance.encode_feedback(x, residual, "lossless"), dance.encode(x, "lossless")]
    assert torch.equal(dance.decode(dance.reduce(packets, codec="lossless")), x + 1 + x)
    x[3] = torch.inf
    with pytest.raises(dance.NonFiniteError):
        dance.encode_feedback(x, residual, "lossless").check_finite()
    check_packets_need_no_wait(x)


def check_packets_need_no_wait(x: torch.Tensor) -> None:
    side_stream = torch.cuda.Stream()
    torch.cuda.set_sync_debug_mode("error")
    packet = dance.encode(x, "lossless")
    with torch.cuda.stream(side_stream):
        decoded = dance.decode(packet)
    torch.cuda.set_sync_debug_mode("default")
    side_stream.synchronize()
    assert torch.equal(decoded, x)


def on_a_simulated_gpu(library: Path) -> tuple[int, Any]:
    simulated_gpu.start(library)
    cuda._LAUNCH_CHUNKS = 2
    with mock.patch.object(cuda, "_split_job", wraps=cuda._split_job) as launches:
        on_a_gpu()
    return launches.call_count, simulated_gpu.faults()


@pytest.mark.processes
@pytest.mark.slow
def test_tensors_on_a_simulated_gpu_give_the_same_patch() -> None:
    if reason := simulated_gpu.missing():
        pytest.skip(reason)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        launches, faults = pool.submit(on_a_simulated_gpu, simulated_gpu.build()).result()
    assert launches >= 7
    assert not faults


@pytest.mark.cuda
def test_tensors_on_a_gpu_give_the_same_patch() -> None:
    on_a_gpu()
