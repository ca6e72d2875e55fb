"""The flag --device. Importing this module does not import torch."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

_DEVICE_PATTERN = re.compile(r"auto|cpu|cuda(:\d+)?")


def check_device(name: str) -> None:
    """Raises ValueError, with the remedy, for a device that is unknown or not in this machine."""
    if _DEVICE_PATTERN.fullmatch(name) is None:
        raise ValueError(f"--device: unknown {name!r}; choose from auto, cpu, cuda or, by its number, cuda:0")
    if not name.startswith("cuda"):
        return
    import torch  # not at the top, because --help and most checks of settings do not need it

    if not torch.cuda.is_available():
        version = torch.__version__
        if torch.version.cuda or torch.version.hip:
            reason = f"torch {version} finds no GPU, which `nvidia-smi` should list"
        else:
            reason = f"torch {version} is built for the CPU alone; install one for GPUs (https://pytorch.org)"
        raise ValueError(f"--device: {name}: {reason}; or use --device cpu")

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
    if name == "cpu" or (name == "auto" and not torch.cuda.is_available()):
        return torch.device("cpu")
    if ":" in name:
        return torch.device(name)
    if local_rank is not None:
        return torch.device("cuda", local_rank % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())
