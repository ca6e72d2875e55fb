"""The forward passes of the generator at the G-Node, with as many sites in one pass as possible.

With BatchNorm, compatible calls are concatenated, so that the statistics cover all sites. Otherwise many
calls of one shape run under `torch.vmap`, which gives each the result of a pass of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TypedDict

import torch
from torch import Tensor, nn

from dance.batch_norm.finding import is_batch_norm
from dance.distributed.pcie import are_finite
from dance.gan.attached.base import trees
from dance.gan.attached.base.modes import CallModes, Modes
from dance.gan.attached.base.rng import get_random_state, set_random_state
from dance.gan.attached.base.role import USE_DATA_PARALLEL
from dance.gan.attached.g_node.forward_guards import (
    BufferBackup,
    check_gpu_labels,
    forbid_side_effects,
    has_opaque_state,
    keep_weights_in_graph,
)
from dance.gan.attached.links.wire import MAX_NUMEL
from dance.gan.attached.protocol.failures import Failures
from dance.gan.attached.protocol.requests import Call

_MIN_MAPPED_CALLS = 6  # fewer do not repay the overhead of `torch.vmap` and its checks


@dataclass(frozen=True)
class CallTree:
    """The inputs or the output of a call, as `trees.split` returns them."""

    call: Call
    structure: object
    tensors: list[Tensor]


class JoiningState(TypedDict):
    """The outcome of the joint passes so far. They round and draw differently from separate ones."""

    joins_calls: bool
    has_joined_calls: bool


class ForwardPasses:
    """Runs calls. With ``keeps_weights`` their autograd graphs stay valid after a step of the optimizer."""

    def __init__(self, generator: nn.Module, failures: Failures, *, keeps_weights: bool = False) -> None:
        self._generator = generator
        self._failures = failures
        self._keeps_weights = keeps_weights
        self._modes = Modes(generator)
        self._modules = list(generator.modules())
        self._device = next(generator.parameters()).device
        self._has_batch_norm = any(is_batch_norm(module) for module in self._modules)
        self._joins_calls = True
        self._has_joined_calls = False

    def run(self, calls: Mapping[int, Call], slow_sites: Collection[int]) -> dict[int, CallTree]:
        """Returns the outputs by site. A call that fails has none, and is recorded as its site's failure."""
        outputs = {}
        for group in self._group_calls(calls, slow_sites):
            self._modes.freeze(next(iter(group.values())).call.modes)
            outputs.update(self._run_group(group))
        return outputs

    def stop_joining(self) -> None:
        """Runs all further calls one by one."""
        self._joins_calls = False

    def state_dict(self) -> JoiningState:
        return {"joins_calls": self._joins_calls, "has_joined_calls": self._has_joined_calls}

    def load_state_dict(self, state: JoiningState | None) -> None:
        """Resumes from ``state``; without one, as a new run begins."""
        self._joins_calls = state is None or state["joins_calls"]
        self._has_joined_calls = state is not None and state["has_joined_calls"]

    def _group_calls(
        self, calls: Mapping[int, Call], slow_sites: Collection[int]
    ) -> list[dict[int, CallTree]]:
        """Returns the inputs by site, in groups that one pass may take."""
        site_inputs = {site: CallTree(call, *trees.split(call.inputs)) for site, call in calls.items()}
        all_finite = _are_finite(site_inputs.values())
        keys: list[object] = []
        groups: list[dict[int, CallTree]] = []
        for site, inputs in site_inputs.items():
            key: object = site
            if _is_batch(inputs.tensors) and (all_finite or _are_finite([inputs])):
                key = self._make_key(inputs, site in slow_sites)
            if key not in keys:
                keys.append(key)
                groups.append({})
            groups[keys.index(key)][site] = inputs
        return groups

    def _make_key(self, inputs: CallTree, is_slow: bool) -> list[object]:
        """Returns the properties in which the calls of one pass agree."""
        modes = inputs.call.modes
        if modes.attributes:  # those that would change nothing here must not separate the calls
            modes = self._modes.drop_current_attributes(modes)
        row_types = [(tensor.shape[1:], tensor.dtype, tensor.device) for tensor in inputs.tensors]
        key: list[object] = [repr(inputs.structure), row_types, modes]  # as text, 1 differs from 1.0
        if not self._has_batch_norm:  # late feedback would need a second backward pass over all rows
            key += [inputs.tensors[0].shape, is_slow]
        return key

    def _run_group(self, group: Mapping[int, CallTree]) -> dict[int, CallTree]:
        """Runs compatible calls in one pass. If that fails, it leaves out those that also fail alone."""
        calls = {site: inputs.call for site, inputs in group.items()}
        if not self._may_join(list(calls.values())):
            return self.run_separately(calls)
        # A generator that cannot take joint calls must draw the random numbers of separate passes.
        random_state = None if self._has_joined_calls else get_random_state(self._device)
        run_jointly = self._run_concatenated if self._has_batch_norm else self._run_mapped
        with suppress(Exception):
            outputs = run_jointly(list(group.values()))
            self._has_joined_calls = True
            return dict(zip(group, outputs, strict=True))
        if random_state is not None:
            set_random_state(random_state, self._device)
        buffers = BufferBackup(self._modules)
        separate_outputs = self.run_separately(calls)
        if len(separate_outputs) == len(group):  # as for a generator with a fixed batch size
            self.stop_joining()
        elif self._has_batch_norm:
            buffers.restore()
            return self._run_group({site: group[site] for site in separate_outputs})
        return separate_outputs

    def _may_join(self, calls: list[Call]) -> bool:
        if not self._joins_calls:
            return False
        if self._has_batch_norm:
            return len(calls) > 1
        if len(calls) < _MIN_MAPPED_CALLS or calls[0].modes.autocast_dtype is not None:
            return False
        has_hooks = any(module._forward_hooks or module._forward_pre_hooks for module in self._modules[1:])
        return not (has_hooks or any(map(_is_compiled, self._modules)) or has_opaque_state(self._modules))

    def _run_concatenated(self, group: list[CallTree]) -> list[CallTree]:
        """Runs the calls as one batch, and splits the output."""
        batch_sizes = [inputs.tensors[0].shape[0] for inputs in group]
        columns = zip(*(inputs.tensors for inputs in group), strict=True)
        joint_inputs = replace(group[0], tensors=[torch.cat(column) for column in columns])
        with self._enter_pass(joint_inputs.call.modes):
            output = self._call_generator(joint_inputs)
            chunks = [tensor.split_with_sizes(batch_sizes) for tensor in output.tensors]
        return _distribute(group, output.structure, chunks)

    def _run_mapped(self, group: list[CallTree]) -> list[CallTree]:
        """Runs the calls under `torch.vmap`. It raises if the result could differ from separate passes."""
        structures = []

        def call_generator(*tensors: Tensor) -> list[Tensor]:
            output = self._call_generator(replace(group[0], tensors=list(tensors)))
            structures.append(output.structure)
            return output.tensors

        columns = zip(*(inputs.tensors for inputs in group), strict=True)
        stacked_inputs = [torch.stack(column) for column in columns]
        with self._enter_pass(group[0].call.modes), forbid_side_effects(self._modules):
            stacked_outputs = torch.vmap(call_generator, randomness="different")(*stacked_inputs)
            if not _are_finite([replace(group[0], tensors=stacked_outputs)]):
                raise FloatingPointError("one site's overflow would spoil the gradients of all")
            chunks = [tensor.unbind() for tensor in stacked_outputs]
        return _distribute(group, structures[0], chunks)

    def run_separately(self, calls: Mapping[int, Call]) -> dict[int, CallTree]:
        """Returns the outputs of the calls that succeed in a pass of their own, and records the others."""
        outputs = {}
        for site, call in calls.items():
            with self._failures.catch(site, "forward pass"):
                outputs[site] = self._run_alone(call)
        return outputs

    def replay(self, call: Call) -> CallTree:
        """Runs an earlier call again by itself, and leaves the buffers as they are."""
        buffers = BufferBackup(self._modules)
        output = self._run_alone(call)
        buffers.restore()
        return output

    def _run_alone(self, call: Call) -> CallTree:
        """Returns the output of one call.

        If a site's NaN or infinity reaches the output, it must not spoil the generator for all. The buffers
        are then restored, and the output is cut off from the graph.
        """
        if call.random_state is not None:
            set_random_state(call.random_state, self._device)
        inputs = CallTree(call, *trees.split(call.inputs))
        has_finite_inputs = _are_finite([inputs])
        with self._enter_pass(call.modes) as buffers:
            output = self._call_generator(inputs)
        _check_size(output)
        if has_finite_inputs or _are_finite([output]):  # masks hold infinities, and do no harm
            return output
        buffers.restore()
        leaves = [tensor.detach().requires_grad_(tensor.requires_grad) for tensor in output.tensors]
        return replace(output, tensors=leaves)

    @contextmanager
    def _enter_pass(self, modes: CallModes) -> Iterator[BufferBackup]:
        """Applies a site's modes within a block, and restores the buffers if the block fails."""
        buffers = BufferBackup(self._modules)
        with ExitStack() as stack:
            stack.enter_context(self._modes.apply(modes))
            stack.enter_context(check_gpu_labels(self._modules))
            if self._keeps_weights:
                weights = [*self._generator.parameters(), *self._generator.buffers()]
                stack.enter_context(keep_weights_in_graph(weights))
            try:
                yield buffers
            except Exception:
                buffers.restore()
                raise

    def _call_generator(self, inputs: CallTree) -> CallTree:
        args, kwargs = trees.join(inputs.structure, inputs.tensors)
        output = self._generator.forward(*args, **kwargs)  # the hooks of the module itself run at the site
        try:
            return CallTree(inputs.call, *trees.split(output))
        except ValueError as error:
            raise RuntimeError(
                f"attach: the generator returned {error}, which cannot travel to a site; return tensors, "
                f"numbers and strings in lists, tuples, dicts or dataclasses, or {USE_DATA_PARALLEL}"
            ) from None


def _distribute(group: list[CallTree], structure: object, chunks: list[tuple[Tensor, ...]]) -> list[CallTree]:
    """Returns the output of each call, given every tensor of a joint output in ``chunks``, one per call."""
    outputs = []
    for index, inputs in enumerate(group):
        output = CallTree(inputs.call, structure, [tensor_chunks[index] for tensor_chunks in chunks])
        _check_size(output)
        outputs.append(output)
    return outputs


def _check_size(output: CallTree) -> None:
    numel = sum(map(Tensor.numel, output.tensors))
    if numel > MAX_NUMEL:
        raise ValueError(f"attach: the output has {numel:,} elements, the limit is 2^28; use smaller batches")


def _is_compiled(module: nn.Module) -> bool:
    return isinstance(module, torch.jit.ScriptModule) or type(module).__name__ == "OptimizedModule"


def _is_batch(inputs: list[Tensor]) -> bool:
    """Returns whether there are inputs, and all have a first dimension of the same size."""
    batch_shapes = {tensor.shape[:1] for tensor in inputs}
    return len(batch_shapes) == 1 and inputs[0].dim() > 0


def _are_finite(call_trees: Iterable[CallTree]) -> bool:
    return are_finite(tensor for tree in call_trees for tensor in tree.tensors if tensor.is_floating_point())
