"""Describes the GPU of a benchmark: its model, driver and clocks, from torch and `nvidia-smi`."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import dance

_PATIENCE_S = 10.0
_CLOCKS = ("clocks.sm", "clocks.max.sm", "clocks.mem", "clocks.max.mem")
_REASONS = ("clocks_event_reasons.active", "clocks_throttle_reasons.active")  # since driver 535, and before
# NVML's bits for reasons to lower the clocks; the others say that the GPU is idle or has fixed clocks.
_THROTTLED = {0x4: "power limit", 0x8: "hardware slowdown", 0x60: "temperature", 0x80: "power supply"}


@dataclass(frozen=True, kw_only=True)
class Clocks:
    """The clocks of a busy GPU in MHz, and why it was throttled; None where the driver does not tell."""

    sm_mhz: int | None
    max_sm_mhz: int | None
    memory_mhz: int | None
    max_memory_mhz: int | None
    throttled: list[str] | None


def describe(torch: Any) -> dict[str, Any]:
    """Returns the model and sizes of the current GPU, and the versions of the software that uses it."""
    device = torch.cuda.get_device_properties(torch.cuda.current_device())
    info = dance.info()
    driver = _query(torch, ["driver_version"], lambda: time.sleep(0.01))
    return {
        "name": device.name,
        "capability": f"{device.major}.{device.minor}",
        "memory_nbytes": device.total_memory,
        "l2_nbytes": device.L2_cache_size,
        "driver": driver[0] if driver else None,
        "dance": info["version"],
        "dance_cuda": info["cuda_version"],
        "dance_architectures": info["cuda_architectures"],
        "torch": torch.__version__,
        "torch_cuda": torch.version.cuda,
        "cupy": getattr(sys.modules.get("cupy"), "__version__", None),
    }


def clocks(torch: Any, work: Callable[[], object]) -> Clocks | None:
    """Returns the clocks while ``work`` is called again and again; None without `nvidia-smi`."""

    def busy() -> None:
        work()
        torch.cuda.synchronize()

    for reasons_field in _REASONS:
        answer = _query(torch, [*_CLOCKS, reasons_field], busy)
        if answer is not None:
            return _parse_clocks(answer)
    return None


def _parse_clocks(answer: Sequence[str]) -> Clocks:
    *frequencies, reasons_mask = answer
    sm, max_sm, memory, max_memory = (int(text) if text.isdecimal() else None for text in frequencies)
    throttled = None
    if reasons_mask.startswith("0x"):
        throttled = [reason for bits, reason in _THROTTLED.items() if int(reasons_mask, 16) & bits]
    return Clocks(
        sm_mhz=sm, max_sm_mhz=max_sm, memory_mhz=memory, max_memory_mhz=max_memory, throttled=throttled
    )


def _query(torch: Any, fields: Sequence[str], meanwhile: Callable[[], object]) -> list[str] | None:
    """Returns what `nvidia-smi` says about the current GPU, or None if it fails."""
    # By UUID, because its numbers ignore CUDA_VISIBLE_DEVICES.
    uuid = torch.cuda.get_device_properties(torch.cuda.current_device()).uuid
    command = ["nvidia-smi", f"--id=GPU-{uuid}", f"--query-gpu={','.join(fields)}"]
    try:
        process = subprocess.Popen(
            [*command, "--format=csv,noheader,nounits"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
    except OSError:
        return None
    with process:
        try:
            end_s = time.monotonic() + _PATIENCE_S
            while process.poll() is None and time.monotonic() < end_s:
                meanwhile()
        finally:
            process.kill()  # does nothing if it has ended
        values = [text.strip() for text in process.communicate()[0].split(",")]
    return values if process.returncode == 0 and len(values) == len(fields) else None
