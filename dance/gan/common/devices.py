"""The flag --device. Importing this module does not import torch."""

from __future__ import annotations

import logging
import re
import subprocess
from functools import cache
from typing import TYPE_CHECKING

from dance.codecs._native import MIN_DRIVERS

if TYPE_CHECKING:
    import torch

_DEVICE_PATTERN = re.compile(r"auto|cpu|cuda(:\d+)?")
_CUDA_12_TORCH = "pip install --force-reinstall torch --index-url https://download.pytorch.org/whl/cu126"
_NO_GPU = "this machine has no GPU, or no working driver (`nvidia-smi` lists none)"
_QUERY_TIMEOUT_S = 10


def check_device(name: str) -> None:
    """Raises ValueError, with the remedy, for a device that is unknown or not in this machine."""
    if _DEVICE_PATTERN.fullmatch(name) is None:
        raise ValueError(f"--device: unknown {name!r}; choose from auto, cpu, cuda or, by its number, cuda:0")
    if not name.startswith("cuda"):
        return
    import torch  # not at the top, because --help and most checks of settings do not need it

    if not torch.cuda.is_available():
        raise ValueError(f"--device: {name}: {explain_missing_gpu()}; or use --device cpu")

    _, _, index_text = name.partition(":")
    index = int(index_text) if index_text else 0
    count = torch.cuda.device_count()
    if index < count:
        return
    if count == 1:
        raise ValueError(f"--device: {name}: torch finds 1 GPU; use cuda:0")
    raise ValueError(f"--device: {name}: torch finds {count} GPUs; use cuda:0 to cuda:{count - 1}")


def choose_device(name: str, local_rank: int | None) -> torch.device:
    """Returns a process's device. Those with a ``local_rank`` take the GPUs in turn, unless one is named."""
    import torch

    check_device(name)
    if name == "cpu":
        return torch.device("cpu")
    if name == "auto" and not torch.cuda.is_available():
        _warn_of_old_driver()
        return torch.device("cpu")
    if ":" in name:
        return torch.device(name)
    if local_rank is not None:
        return torch.device("cuda", local_rank % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


def explain_missing_gpu() -> str:
    """Returns why torch cannot use a GPU, with the remedy: what the machine has, and what torch needs."""
    driver = _query_driver()
    machine = _NO_GPU if driver is None else f"this machine has a GPU with NVIDIA driver {driver}"
    try:
        import torch
    except ImportError:
        return f"{machine}, and torch is not installed; pip install torch"
    build = f"torch {torch.__version__}"
    if torch.version.hip:
        return f"{build} is built for AMD GPUs, and finds none in this machine"
    if not torch.version.cuda:
        return f"{machine}, and {build} is built for the CPU alone; see https://pytorch.org for other builds"
    min_driver = _find_min_driver()
    if min_driver and (driver is None or driver < min_driver):
        advice = f"{machine}, and {build} needs driver {min_driver} or newer"
        if min_driver > MIN_DRIVERS["12"]:
            advice += f"; drivers from {MIN_DRIVERS['12']} on run its builds for CUDA 12: `{_CUDA_12_TORCH}`"
        return advice
    return f"{machine}, and {build} finds none; check the driver and CUDA_VISIBLE_DEVICES"


@cache
def _warn_of_old_driver() -> None:
    """Says once that a GPU stays idle because its driver is too old for torch."""
    min_driver = _find_min_driver()
    if min_driver and (_query_driver() or min_driver) < min_driver:
        logging.getLogger("dance.gan").warning(f"warning: using the CPU: {explain_missing_gpu()}")


def _find_min_driver() -> int | None:
    """Returns the oldest NVIDIA driver that runs the installed torch, if that is known."""
    import torch

    major, _, _ = (torch.version.cuda or "").partition(".")
    return MIN_DRIVERS.get(major)


def _query_driver() -> int | None:
    """Returns the major version of the NVIDIA driver; None unless `nvidia-smi` lists a GPU."""
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        process = subprocess.run(command, capture_output=True, timeout=_QUERY_TIMEOUT_S, check=True)
        return int(process.stdout.partition(b".")[0])
    except (OSError, subprocess.SubprocessError, ValueError):
        return None
