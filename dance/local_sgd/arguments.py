"""Checks of `LocalSGD`'s arguments."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from dance.codecs import SPARSE, Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.local_sgd.outer import averaging

LONGEST = 1024
"""The longest interval that is chosen automatically, unless a budget requires a longer one."""


def as_codec(given: Any) -> Any:
    """Parses a codec string; returns "auto", a policy, a codec and None unchanged."""
    return to_codec(given) if isinstance(given, str) and given != "auto" else given


def check_arguments(
    every: Any, delay: Any, decay: Any, outer_optimizer: Any, feedback: Any, limits: object
) -> None:
    """Raises ValueError for invalid arguments of `LocalSGD`; ``limits`` are its `Limits`, or None."""
    automatic = every == "auto"
    if not automatic and limits is not None and any(vars(limits).values()):
        raise ValueError(f"local_sgd: steps, deadline and budget need every='auto', got every={every!r}")
    if not automatic and (isinstance(every, bool) or not isinstance(every, int) or every < 1):
        raise ValueError(
            f"local_sgd: expected every to be a number of steps, at least 1, or 'auto', got {every!r}"
        )
    most = LONGEST if automatic else every
    if delay is not None and (
        isinstance(delay, bool) or not isinstance(delay, int) or not 0 <= delay <= most
    ):
        raise ValueError(
            f"local_sgd: expected delay to be a number of steps, at most the {most} of every, got "
            f"{delay!r}; a quarter of every costs no quality"
        )
    if decay is not None and not 0.0 <= decay <= 1.0:
        raise ValueError(
            f"local_sgd: expected decay, the part of the errors that is kept, in [0, 1], got {decay!r}"
        )
    if isinstance(outer_optimizer, torch.optim.Optimizer) or not callable(outer_optimizer or averaging):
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
    """Raises ValueError unless ranks can take up to ``extra_steps`` while a message is late."""
    if isinstance(extra_steps, bool) or not isinstance(extra_steps, int) or extra_steps < 0:
        raise ValueError(
            f"local_sgd: expected extra_steps to be the most steps that a rank takes while a message is "
            f"late, got {extra_steps!r}; pass extra_steps=10, say"
        )
    if extra_steps and (every == "auto" or not delay):
        raise ValueError(
            f"local_sgd: extra_steps needs a number as every, and a delay, got every={every!r} and "
            f"delay={delay}; pass every=20, delay=5, say"
        )


def optimizers_of(scale_lr: Any) -> list[torch.optim.Optimizer]:
    """Returns the optimizers that ``scale_lr`` names; raises ValueError if it is neither those nor a bool."""
    given = [] if isinstance(scale_lr, bool) else scale_lr
    given = [*given] if isinstance(given, (list, tuple)) else [given]
    if not all(isinstance(each, torch.optim.Optimizer) for each in given):
        raise ValueError(
            f"local_sgd: expected scale_lr to be the inner optimizer, a list of them, or a bool, got "
            f"{scale_lr!r}; the factor follows from the number of ranks"
        )
    return given


def check_low_memory(decay: Any, outer_optimizer: Any, feedback: Any, *, atomic: bool) -> None:
    """Raises ValueError for options that need the float32 copies which ``low_memory`` omits."""
    needs = {"decay": decay is not None, "outer_optimizer": outer_optimizer is not None}
    needs |= {"an ErrorFeedback": not isinstance(feedback, bool), "recovery from lost nodes": atomic}
    for name, given in needs.items():
        if given:
            raise ValueError(f"local_sgd: {name} needs float32 copies of the model; leave low_memory out")


def check_low_rank(rank: Any, every: Any, codec: Any) -> None:
    """Raises ValueError unless factors of ``rank`` can be sent with these arguments."""
    if isinstance(rank, bool) or not isinstance(rank, int) or not 1 <= rank <= 4096:
        raise ValueError(f"local_sgd: expected low_rank to be a number from 1 to 4096, got {rank!r}")
    if every == "auto" or not isinstance(codec, Codec) or isinstance(codec, (*SPARSE, Uncompressed)):
        raise ValueError(
            f"local_sgd: low_rank needs a number as every and a dense codec, got every={every!r} and "
            f"{codec}; pass codec='eden:bits=2', say"
        )


def check_nodes(group: Any, members: Any, min_nodes: Any) -> None:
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
