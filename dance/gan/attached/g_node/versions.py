"""Versions of the generator's tensors, which let a graph outlast the optimizer's steps.

A *version* is other memory for the same parameter objects, which they point to during a forward pass and
again during its backward pass. So hooks, replicas, compiled code and checkpointed layers all see it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter

# BatchNorm and writes to `.data` do not count as writes, so small buffers are copied for each pass in any
# case.
_SMALL_BUFFER_NUMEL = 1 << 18


class Snapshot:
    """The memory of some tensors, and autograd's count of the writes to each. It copies no values."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._memories = {tensor: tensor.data for tensor in tensors if not tensor.is_inference()}
        self._counters = [_unsafe_preserve_version_counter(tensor) for tensor in self._memories]

    def restore(self) -> None:
        for tensor, memory in self._memories.items():
            tensor.data = memory
        for counter in self._counters:
            counter.__exit__()
        torch.clear_autocast_cache()  # it has casts of other versions

    @contextmanager
    def apply(self) -> Iterator[None]:
        present = Snapshot(self._memories)
        try:
            self.restore()
            yield
        finally:
            present.restore()


@contextmanager
def use_new_version(
    parameters: Sequence[Tensor], velocity: Sequence[Tensor] = (), steps: int = 0
) -> Iterator[None]:
    """Gives all passes of a block one copy of the weights, moved by ``steps`` times their ``velocity``.

    The true weights then take over what those passes have written.
    """
    weights = [parameter.data for parameter in parameters]
    try:
        for index, (parameter, weight) in enumerate(zip(parameters, weights, strict=True)):
            parameter.data = weight.add(velocity[index], alpha=steps) if steps else weight.clone()
        torch.clear_autocast_cache()
        yield
        for index, (parameter, weight) in enumerate(zip(parameters, weights, strict=True)):
            if steps:  # the difference is NaN for infinite weights
                weight.sub_(weight.add(velocity[index], alpha=steps).sub_(parameter.data).nan_to_num_())
            else:
                weight.copy_(parameter.data)
    finally:
        for parameter, weight in zip(parameters, weights, strict=True):
            parameter.data = weight
        torch.clear_autocast_cache()


class BufferVersions:
    """Buffers change from pass to pass, so each gets its own copy of those that may be written."""

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._modules = modules
        self._first_writes = {id(buffer): buffer._version for buffer in self.list_all()}

    def list_all(self) -> list[Tensor]:
        buffers = (buffer for module in self._modules for _, buffer in module._buffers.items())
        return [
            buffer for buffer in dict.fromkeys(buffers) if buffer is not None and not buffer.is_inference()
        ]

    def list_mutable(self) -> list[Tensor]:
        return [
            buffer
            for buffer in self.list_all()
            if buffer.numel() <= _SMALL_BUFFER_NUMEL or buffer._version != self._first_writes.get(id(buffer))
        ]

    def renew(self) -> None:
        """Moves the mutable buffers to new memory, and leaves the old to the snapshots that have it."""
        for buffer in self.list_mutable():
            buffer.data = buffer.data.clone()

    @contextmanager
    def use_copies(self) -> Iterator[None]:
        """The buffers keep their addresses and the results of the block, and its graph keeps the copies."""
        memories = {buffer: buffer.data for buffer in self.list_mutable()}
        self.renew()
        try:
            yield
        finally:
            for buffer, memory in memories.items():
                is_reusable = (
                    memory.layout is torch.strided
                    and memory.shape == buffer.shape
                    and 0 not in memory.stride()
                )
                buffer.data = memory.copy_(buffer.data) if is_reusable else buffer.data.clone()
