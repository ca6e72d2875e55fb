"""Versions of the generator's tensors, which let a graph outlast the optimizer's steps.

A *version* is other memory for the same parameter objects, which they point to during a forward pass and
again during its backward pass. So hooks, replicas, compiled code and checkpointed layers all see it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter

from dance.distributed.devices.pcie import read_scalars
from dance.state.foreign_memory import is_read_only, write_back


class Snapshot:
    """The memory of some tensors, and autograd's count of the writes to each. It copies no values."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self._memories = {tensor: tensor.data for tensor in tensors if not tensor.is_inference()}
        self._counters = [_unsafe_preserve_version_counter(tensor) for tensor in self._memories]

    def list_addresses(self) -> list[int]:
        return [
            memory.data_ptr() if memory.layout is torch.strided else id(memory)
            for memory in self._memories.values()
        ]

    def restore(self) -> None:
        _point_to(self._memories, self._memories.values())
        for counter in self._counters:
            counter.__exit__()

    @contextmanager
    def apply(self) -> Iterator[None]:
        present = Snapshot(self._memories)
        try:
            self.restore()
            yield
        finally:
            present.restore()


class WeightVersions:
    def __init__(self, *, keeps_writes: bool) -> None:
        self._keeps_writes = keeps_writes
        self._latest: list[Tensor] = []  # which the steps between two updates can share

    def forget(self) -> None:
        self._latest = []

    @contextmanager
    def use(self, parameters: Sequence[Tensor], velocity: Sequence[Tensor], steps: int) -> Iterator[None]:
        """Gives all passes of a block one copy of the weights, moved by ``steps`` times their ``velocity``.

        With ``keeps_writes`` the true weights then take over what those passes have written.
        """
        weights = [parameter.data for parameter in parameters]
        self._update_latest(weights, velocity, steps)
        try:
            _point_to(parameters, self._latest)
            yield
            if not self._keeps_writes:
                return
            written = [parameter.data for parameter in parameters]
            if steps:
                changes = torch._foreach_add(weights, list(velocity), alpha=steps)
                torch._foreach_sub_(changes, written)
                # The difference is NaN for infinite weights.
                torch._foreach_sub_(weights, [change.nan_to_num_() for change in changes])
            else:
                torch._foreach_copy_(weights, written)
        finally:
            _point_to(parameters, weights)

    def _update_latest(self, weights: list[Tensor], velocity: Sequence[Tensor], steps: int) -> None:
        version = _clone_blocks(weights)
        if steps:
            torch._foreach_add_(version, list(velocity), alpha=steps)
        differences = (new.ne(old).any() for new, old in zip(version, self._latest, strict=True))
        if len(version) != len(self._latest) or any(read_scalars(differences)):
            self._latest = version


def _clone_blocks(weights: Sequence[Tensor]) -> list[Tensor]:
    """Clones weights. Those that share a block of memory still do, as cuDNN needs for recurrent ones."""
    blocks: dict[int, list[Tensor]] = defaultdict(list)
    for weight in weights:
        if weight.layout is torch.strided:
            blocks[weight.untyped_storage().data_ptr()].append(weight)
    views: dict[Tensor, Tensor] = {}
    for block in blocks.values():
        if len(block) > 1 and _are_disjoint(block):
            storage = block[0].untyped_storage()
            memory = block[0].as_strided([storage.nbytes() // block[0].element_size()], [1], 0).clone()
            views |= {x: memory.as_strided(x.shape, x.stride(), x.storage_offset()) for x in block}
    plain = [weight for block in blocks.values() for weight in block if weight not in views]
    if plain:  # one kernel of a GPU copies them all
        copies = [torch.empty_like(weight) for weight in plain]
        torch._foreach_copy_(copies, plain)
        views.update(zip(plain, copies, strict=True))
    return [views[weight] if weight in views else weight.clone() for weight in weights]


def _are_disjoint(block: Sequence[Tensor]) -> bool:
    spans = sorted((x.data_ptr(), x.data_ptr() + x.nbytes) for x in block)
    are_plain = all(x.is_contiguous() and x.dtype == block[0].dtype for x in block)
    return are_plain and all(end <= start for (_, end), (start, _) in pairwise(spans))


def _point_to(tensors: Iterable[Tensor], memories: Iterable[Tensor]) -> None:
    for tensor, memory in zip(tensors, memories, strict=True):
        tensor.data = memory
    torch.clear_autocast_cache()  # it has casts of other versions


class BufferVersions:
    """Buffers change from pass to pass, so each gets its own copy of those that can be written.

    Autograd's count would miss the writes of BatchNorm, and those to ``.data``.
    """

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._modules = modules
        self._originals: dict[Tensor, Tensor] = {}  # the memories of the buffers that point to copies
        self._read_only = set(filter(is_read_only, self.list_all()))
        attributes = {x for module in modules for x in vars(module).values() if isinstance(x, Tensor)}
        addresses = {
            x: x.untyped_storage().data_ptr()
            for x in {*attributes, *self.list_all()}
            if x.layout is torch.strided
        }
        counts = Counter(addresses.values())
        # A copy would part these from their views.
        self._aliased = {x for x, address in addresses.items() if counts[address] > 1}

    def list_all(self) -> list[Tensor]:
        buffers = (buffer for module in self._modules for _, buffer in module._buffers.items())
        return [
            buffer for buffer in dict.fromkeys(buffers) if buffer is not None and not buffer.is_inference()
        ]

    def list_mutable(self) -> list[Tensor]:
        return [buffer for buffer in self.list_all() if buffer not in self._read_only]

    def find_backups(self) -> dict[Tensor, Tensor]:
        """Returns the present values of buffers, as far as they lie in memory that the next pass spares."""
        return {buffer: buffer.data for buffer in self._read_only} | self._originals

    def rewind(self, earlier: Mapping[Tensor, Tensor], stack: ExitStack) -> None:
        """Gives buffers, and their views, their ``earlier`` values until ``stack`` closes."""
        stack.callback(Snapshot(earlier).restore)
        for buffer, values in earlier.items():
            if buffer in self._aliased and _can_hold(buffer, values):
                stack.callback(write_back, buffer.data, buffer.data.clone())
                write_back(buffer, values)
            else:
                buffer.data = values.clone()

    @contextmanager
    def use_copies(self) -> Iterator[None]:
        """The buffers keep their addresses and the results of the block, and its graph keeps the copies."""
        self._originals = {x: x.data for x in self.list_mutable() if x not in self._aliased}
        _point_to(self._originals, [memory.clone() for memory in self._originals.values()])
        try:
            yield
        finally:
            for buffer, memory in self._originals.items():
                if _can_hold(memory, buffer):
                    write_back(memory, buffer.data)
                    buffer.data = memory
                else:
                    buffer.data = buffer.data.clone()
            self._originals = {}


def _can_hold(memory: Tensor, values: Tensor) -> bool:
    return memory.layout is torch.strided and memory.shape == values.shape and 0 not in memory.stride()


class BufferBackup:
    """The present buffers of some modules, such as running statistics. ``known`` ones need no copy."""

    def __init__(self, modules: Sequence[nn.Module], known: Mapping[Tensor, Tensor] | None = None) -> None:
        self._copies = [
            (module, name, buffer, known[buffer] if known and buffer in known else buffer.detach().clone())
            for module in modules
            for name, buffer in module.named_buffers(recurse=False)
        ]

    def check_unchanged(self) -> None:
        if not all(torch.equal(buffer, values) for _, _, buffer, values in self._copies):
            raise RuntimeError("the forward pass changes a buffer")

    def restore(self) -> None:
        for module, name, buffer, values in self._copies:
            setattr(module, name, buffer)
            write_back(buffer, values)
