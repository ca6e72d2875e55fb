"""`Graph`: a forward pass of the generator, from its call until its last backward pass.

If feedback arrives for a graph whose activations were freed or never kept, the forward
pass runs again from the same inputs, weights, buffers and random state, and leaves no trace.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor, nn

from dance.gan.attached.ac_gan.passes.versions import BufferVersions, Snapshot
from dance.gan.attached.base.modes import CallModes, Modes, list_own_attributes

_SEARCHED_ITEMS = 256  # of a container; longer ones are tables, such as a vocabulary

type Outputs = list[list[Tensor]]  # of each call in a pass


class GeneratorParts:
    """All that a pass may read or change."""

    def __init__(self, generator: nn.Module) -> None:
        self.modules = list(generator.modules())
        self.parameters = list(generator.parameters())
        self.buffers = BufferVersions(self.modules)
        self.modes = Modes(generator)
        self.devices = {parameter.device for parameter in self.parameters}
        for module in self.modules:
            if isinstance(module, nn.DataParallel):
                self.devices.update(
                    torch.device(module.src_device_obj.type, index) for index in module.device_ids
                )

    def count_writes(self) -> int:
        return sum(parameter._version for parameter in self.parameters if not parameter.is_inference())

    def take_snapshot(self) -> Snapshot:
        return Snapshot([*self.parameters, *self.buffers.list_all()])


class _Circumstances:
    """The random states, the attributes, and which tensors are the buffers."""

    def __init__(self, parts: GeneratorParts) -> None:
        self._setters: list[Callable[[], object]] = [
            partial(random.setstate, random.getstate()),
            partial(np.random.set_state, np.random.get_state()),  # noqa: NPY002 - scripts use it
            partial(torch.set_rng_state, torch.get_rng_state()),
        ]
        for device in parts.devices - {torch.device("cpu")}:
            backend = torch.get_device_module(device)
            self._setters.append(partial(backend.set_rng_state, backend.get_rng_state(device), device))
        for module in parts.modules:
            self._setters += [partial(module._buffers.__setitem__, *item) for item in module._buffers.items()]
            for name, value in list_own_attributes(module):
                if not has_graph(value):  # which would keep activations alive
                    self._setters.append(partial(vars(module).__setitem__, name, value))
                    self._save_content(value)

    def _save_content(self, value: object) -> None:
        if isinstance(value, torch.Generator):
            self._setters.append(partial(value.set_state, value.get_state()))
        elif isinstance(value, np.random.Generator):
            self._setters.append(partial(setattr, value.bit_generator, "state", value.bit_generator.state))
        elif type(value) is list:
            self._setters.append(partial(value.__setitem__, slice(None), value.copy()))
        elif type(value) is dict:
            self._setters += [value.clear, partial(value.update, value.copy())]

    def restore(self) -> None:
        for setter in self._setters:
            setter()


class Graph:
    """Make it just before the pass, which ``repeat`` runs again, and call `keep` just after it."""

    def __init__(self, parts: GeneratorParts, modes: CallModes, repeat: Callable[[], Outputs]) -> None:
        self._parts = parts
        self._modes = modes
        self._repeat = repeat
        self._circumstances = _Circumstances(parts)
        self._first_buffers = {buffer: buffer.data.clone() for buffer in parts.buffers.list_mutable()}
        self._outputs: Outputs | None = None
        self._version: Snapshot | None = None
        self._num_writes = 0

    def make_backward_key(self) -> Hashable:
        """Graphs with equal keys can share a backward pass: they are there, and need the same generator."""
        if self._outputs is None:
            return self
        if self._version is None:
            return None
        if self._first_buffers:  # each pass needs its own values
            return self
        return (repr(self._modes), self._num_writes, *self._version.list_addresses())

    def keep(self, outputs: Outputs | None, version: Snapshot | None) -> None:
        self._outputs = outputs
        self._version = version
        self._num_writes = self._parts.count_writes()

    @contextmanager
    def open(self, *, retains: bool) -> Iterator[Outputs]:
        """Yields the outputs for backward passes, with the generator as it was."""
        outputs = self._outputs
        if not retains:
            self._outputs = None
        with ExitStack() as stack:
            if self._version is not None:
                stack.enter_context(self._version.apply())
                stack.enter_context(self._parts.modes.apply_to_layers(self._modes))  # for checkpointed ones
            if outputs is None:
                self._rewind(stack)
                outputs = self._repeat()
                if retains and self._version is not None:
                    self.keep(outputs, self._parts.take_snapshot())
            yield outputs

    def _rewind(self, stack: ExitStack) -> None:
        """Returns to the moment before the pass, until ``stack`` closes."""
        if self._parts.count_writes() != self._num_writes:
            raise RuntimeError("the generator's weights have changed since these samples were drawn")
        stack.callback(_Circumstances(self._parts).restore)
        self._parts.buffers.rewind(self._first_buffers, stack)
        for parameter in self._parts.parameters:
            stack.callback(parameter.requires_grad_, parameter.requires_grad)
        self._parts.modes.freeze(self._modes)
        self._circumstances.restore()


@dataclass(frozen=True)
class OutputPlace:
    """Where the outputs of one call are in a graph."""

    graph: Graph
    position: int
    shapes: Sequence[torch.Size]


def has_graph(value: object) -> bool:
    items: Iterable[object] = [value]
    if type(value) is dict:
        items = value.values()
    elif isinstance(value, (list, tuple)):
        items = value
    return any(
        isinstance(item, Tensor) and item.grad_fn is not None for item in islice(items, _SEARCHED_ITEMS)
    )
