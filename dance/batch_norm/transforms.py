"""Notices the tools of torch that cannot follow a Python function with a state, such as `normalize`."""

from __future__ import annotations

import warnings
from collections.abc import Iterable

import torch
from torch import Tensor
from torch.autograd import forward_ad


def find_transform(arguments: Iterable[Tensor | None]) -> str | None:
    """Returns the name of the tool that transforms the present call, if there is one."""
    if torch._C._are_functorch_transforms_active():
        return "torch.func"
    if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
        return "torch.jit.trace"
    tensors = [each for each in arguments if each is not None]
    duals = [forward_ad.unpack_dual(each) for each in tensors]  # type: ignore[no-untyped-call]
    if any(dual.tangent is not None for dual in duals):
        return "forward-mode differentiation"
    return None


def is_vectorized(grad: Tensor) -> bool:
    """Returns whether a backward pass has a batch of gradients, as for a vectorized Jacobian."""
    return torch._C._are_functorch_transforms_active() or torch._C._functorch.is_legacy_batchedtensor(grad)


def check_full_graph() -> bool:
    """Returns whether the compiler refuses graph breaks, and warns if so. It runs during the trace."""
    from torch._dynamo.symbolic_convert import InstructionTranslator

    tracer = InstructionTranslator.current_tx()
    is_full_graph = bool(tracer.one_graph or getattr(tracer, "error_on_graph_break", False))
    if is_full_graph:
        warn_about_transform("torch.compile with fullgraph=True")
    return is_full_graph


def warn_about_transform(name: str) -> None:
    warnings.warn(
        f"dance: under {name}, BatchNorm sees only this site's batch, which is harmful if the sites' data "
        'differ; train without it, or pass batch_norm="local" to accept that',
        stacklevel=1,
    )
