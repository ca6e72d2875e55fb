"""Notices the tools of torch that cannot follow a Python function with a state, such as `normalize`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

import torch
from torch import Tensor
from torch.autograd import forward_ad

TRACE = "torch.jit.trace"


def find_transform(arguments: Iterable[Tensor | None]) -> str | None:
    """Returns the name of the tool that transforms the present call, if there is one."""
    if torch._C._are_functorch_transforms_active():
        return "torch.func"
    if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
        return TRACE
    tensors = [each for each in arguments if each is not None]
    duals = [forward_ad.unpack_dual(each) for each in tensors]  # type: ignore[no-untyped-call]
    if any(dual.tangent is not None for dual in duals):
        return "forward-mode differentiation"
    return None


def is_vectorized(grad: Tensor) -> bool:
    """Returns whether a backward pass has a batch of gradients, as for a vectorized Jacobian."""
    return torch._C._are_functorch_transforms_active() or torch._C._functorch.is_legacy_batchedtensor(grad)


def is_strict_export() -> bool:
    """Runs during the compiler's trace. Raises ValueError if a graph for training must not break."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    tracer = InstructionTranslator.current_tx()
    if not tracer.export and (tracer.one_graph or getattr(tracer, "error_on_graph_break", False)):
        refuse_transform("torch.compile with fullgraph=True")
    return bool(tracer.export)


def refuse_transform(name: str) -> NoReturn:
    raise ValueError(
        f"dance: under {name}, BatchNorm would see only this site's batch, which gives a wrong model if the "
        'sites\' data differ; train without it, or pass batch_norm="local" if the data are alike'
    )
