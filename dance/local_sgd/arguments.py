"""Checks of `LocalSGD`'s arguments.

The ranks average their models at an interval of ``every`` steps, and apply the mean ``delay`` steps after
sending.
"""

from __future__ import annotations

from typing import TypeGuard

import torch
import torch.distributed as dist

from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.sparse import SPARSE
from dance.distributed.engine.request import CodecLike

MAX_INTERVAL = 1024
"""The longest interval that is chosen automatically, unless a budget requires a longer one."""
_MAX_LOW_RANK = 4096  # up to this rank the product of two factors is exact in float64


def as_codec(codec: CodecLike) -> CodecLike:
    """Parses a codec string; returns "auto", a policy, a codec and None unchanged."""
    if isinstance(codec, str) and codec != "auto":
        return to_codec(codec)
    return codec


def is_integer(value: object) -> TypeGuard[int]:
    """Returns whether ``value`` is an int, and not a bool."""
    return isinstance(value, int) and not isinstance(value, bool)


def check_arguments(
    every: object, delay: object, outer_optimizer: object, feedback: object, limits: object
) -> None:
    """Raises ValueError for invalid arguments of `LocalSGD`; ``limits`` holds steps, deadline and budget."""
    automatic = every == "auto"
    has_limits = limits is not None and any(vars(limits).values())
    if has_limits and not automatic:
        raise ValueError(f"local_sgd: steps, deadline and budget need every='auto', got every={every!r}")
    if not automatic and (not is_integer(every) or every < 1):
        raise ValueError(
            f"local_sgd: expected every to be a number of steps, at least 1, or 'auto', got {every!r}"
        )
    max_delay = every if is_integer(every) else MAX_INTERVAL
    if delay is not None and (not is_integer(delay) or not 0 <= delay <= max_delay):
        raise ValueError(
            f"local_sgd: expected delay to be a number of steps, at most the {max_delay} of every, got "
            f"{delay!r}; a quarter of every costs little quality"
        )
    is_factory = callable(outer_optimizer) and not isinstance(outer_optimizer, torch.optim.Optimizer)
    if outer_optimizer and not is_factory:
        raise ValueError(
            "local_sgd: expected outer_optimizer to make an optimizer from a list of tensors, got "
            f"{type(outer_optimizer).__name__}; pass functools.partial(torch.optim.SGD, lr=0.5), say"
        )
    if automatic and (outer_optimizer is not None or feedback is False):
        raise ValueError(
            "local_sgd: every='auto' has an outer step for each codec, which needs feedback; leave "
            "outer_optimizer and feedback out, or pass a number as every"
        )


def check_extra_steps(extra_steps: object, every: int | str, delay: int | None) -> None:
    """Raises ValueError unless ``extra_steps`` is 0, or a count with a fixed interval and a delay."""
    if not is_integer(extra_steps) or extra_steps < 0:
        raise ValueError(
            f"local_sgd: expected extra_steps to be the most steps that a rank takes while a message is "
            f"late, got {extra_steps!r}; pass extra_steps=10, say"
        )
    if extra_steps and (every == "auto" or not delay):
        raise ValueError(
            f"local_sgd: extra_steps needs a number as every, and a delay, got every={every!r} and "
            f"delay={delay}; pass every=5, delay=1, say"
        )


def list_optimizers(scale_lr: object) -> list[torch.optim.Optimizer]:
    """Returns the optimizers that ``scale_lr`` names; raises ValueError if it is neither those nor a bool."""
    if isinstance(scale_lr, bool):
        return []
    items = scale_lr if isinstance(scale_lr, (list, tuple)) else [scale_lr]
    optimizers = [item for item in items if isinstance(item, torch.optim.Optimizer)]
    if len(optimizers) < len(items):
        raise ValueError(
            f"local_sgd: expected scale_lr to be the inner optimizer, a list of them, or a bool, got "
            f"{scale_lr!r}; the factor follows from the number of ranks"
        )
    return optimizers


def check_low_memory(outer_optimizer: object, feedback: object, *, has_members: bool) -> None:
    """Raises ValueError for options that need the float32 copies which ``low_memory`` omits.

    ``has_members`` says that the run recovers from lost nodes.
    """
    conflicts = {
        "outer_optimizer": outer_optimizer is not None,
        "an ErrorFeedback": not isinstance(feedback, bool),
        "recovery from lost nodes": has_members,
    }
    for name, is_requested in conflicts.items():
        if is_requested:
            raise ValueError(f"local_sgd: {name} needs float32 copies of the model; leave low_memory out")


def check_low_rank(rank: object, every: object, codec: object) -> None:
    """Raises ValueError unless matrices can be sent as factors of this ``rank`` with these arguments."""
    if not is_integer(rank) or not 1 <= rank <= _MAX_LOW_RANK:
        raise ValueError(
            f"local_sgd: expected low_rank to be a number from 1 to {_MAX_LOW_RANK}, got {rank!r}"
        )
    if every == "auto" or not isinstance(codec, Codec) or isinstance(codec, (*SPARSE, Uncompressed)):
        raise ValueError(
            f"local_sgd: low_rank needs a number as every and a dense codec, got every={every!r} and "
            f"{codec}; pass codec='eden:bits=2', say"
        )


def check_nodes(group: object, members: object, min_nodes: object) -> None:
    """Raises ValueError unless the ranks are either ``members`` or those of a process group."""
    if members is not None and group is not None:
        raise ValueError("local_sgd: members make their own groups; pass them or a group, not both")
    if members is None and min_nodes != 1:
        raise ValueError(
            f"local_sgd: min_nodes={min_nodes!r} needs members, since a process group cannot lose a rank; "
            "pass them, or leave it out"
        )
    if members is None and not dist.is_initialized():
        raise ValueError(
            "local_sgd: torch.distributed is not initialised; run under torchrun and call "
            "torch.distributed.init_process_group('gloo')"
        )
