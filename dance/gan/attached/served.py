"""The generator at the G-Node: it executes the sites' calls, backward passes and steps, for all at once.

The G-Node is rank 0, and the sites are the ranks with data. The outputs of a call are kept with their
autograd graph until the site sends feedback, the gradient of its loss at those outputs. The modes of a call
are the settings of the site's script, such as ``eval()``, autocast and frozen parameters.

`trees.split` separates a nested value into its structure and its tensors, and `trees.join` reverses that.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from copy import deepcopy
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer

from dance.distributed.pcie import are_finite
from dance.errors import PeerError
from dance.gan.attached import trees
from dance.gan.attached.modes import Modes, set_hyperparameters
from dance.gan.attached.protocol import Call, CallResult, Change, GeneratorSize, Gradients, Norms, Step
from dance.gan.attached.rng import get_random_state, set_random_state
from dance.gan.attached.role import LOG, USE_DATA_PARALLEL


class _Feedback(NamedTuple):
    """An output tensor of the generator, and a site's gradient at it."""

    output: Tensor
    grad: Tensor


_BackwardPass: TypeAlias = list[_Feedback]


class ServedGenerator:
    """Runs the real generator and its optimizer. Most methods take one request per site, by rank."""

    def __init__(self, generator: nn.Module, optimizer: Optimizer) -> None:
        self._generator = generator
        self._optimizer = optimizer
        self._modes = Modes(generator)
        self._parameters = list(generator.parameters())
        self._outputs: dict[int, dict[int, list[Tensor]]] = defaultdict(dict)  # by site and call
        modules = list(generator.modules())
        # Batch statistics have to cover the conditions of all sites, as they do when the generator is used.
        self._joins_batches = any(isinstance(module, _BatchNorm) for module in modules)
        self.device = self._parameters[0].device
        self.size = GeneratorSize(len(modules), len(self._parameters))

    def free_graphs(self, site: int, live_calls: list[int]) -> None:
        """Frees the graphs of the calls of ``site``, except those that it can still send feedback for."""
        for number in self._outputs[site].keys() - live_calls:
            del self._outputs[site][number]

    def forward(self, calls: Mapping[int, Call]) -> dict[int, CallResult]:
        """Runs one call per site, and returns the results by site."""
        outputs: dict[int, object] = {}
        for group in _group_joinable_calls(calls, self._modes):
            first_call = next(iter(group.values()))
            self._modes.freeze(first_call.modes)  # sets `requires_grad` of each parameter as at the site
            outputs.update(self._forward_group(group))
        return {site: self._record_output(site, call, outputs[site]) for site, call in calls.items()}

    def forward_on_copy(self, site: int, call: Call) -> CallResult:
        """Runs a call while the script of rank 0 may use the generator, or change its training mode."""
        generator_copy = ServedGenerator(_copy_modules(self._generator), self._optimizer)
        script_state = get_random_state(self.device)
        try:
            return self._record_output(site, call, generator_copy.forward_alone(call))
        finally:
            if call.random_state is not None:  # the call has drawn from the site's generators
                set_random_state(script_state, self.device)

    def _forward_group(self, calls: Mapping[int, Call]) -> dict[int, object]:
        """Returns the outputs of compatible calls, from one joint batch if the generator has BatchNorm.

        If a joint batch fails, the calls run one by one from then on.
        """
        if self._joins_batches and len(calls) > 1:
            try:
                return self._forward_jointly(calls)
            except (RuntimeError, AssertionError, ValueError):  # as from a generator with a fixed batch size
                self._joins_batches = False
        return {site: self.forward_alone(call) for site, call in calls.items()}

    def _forward_jointly(self, calls: Mapping[int, Call]) -> dict[int, object]:
        """Concatenates the inputs of the calls, runs them as one batch, and splits the output by site."""
        first_call = next(iter(calls.values()))
        input_structure, _ = trees.split(first_call.inputs)
        site_inputs = [trees.list_tensors(call.inputs) for call in calls.values()]
        batch_sizes = [len(inputs[0]) for inputs in site_inputs]
        joint_inputs = [torch.cat(tensors) for tensors in zip(*site_inputs, strict=True)]
        args, kwargs = trees.join(input_structure, joint_inputs)
        with self._modes.apply(first_call.modes):
            output = self._generator.forward(*args, **kwargs)
            output_structure, joint_outputs = trees.split(output)
            split_outputs = [torch.split(tensor, batch_sizes) for tensor in joint_outputs]
        outputs = {}
        for index, site in enumerate(calls):
            outputs[site] = trees.join(output_structure, [chunks[index] for chunks in split_outputs])
        return outputs

    def forward_alone(self, call: Call) -> object:
        """Returns the output of one call.

        If a site's NaN or infinity reaches the output, it must not spoil the generator for all. The buffers,
        such as running statistics, are then restored, and the output is cut off from the graph.
        """
        if call.random_state is not None:
            set_random_state(call.random_state, self.device)
        if _are_finite(trees.list_tensors(call.inputs)):
            return self._run_generator(call)
        saved_buffers = [buffer.clone() for buffer in self._generator.buffers()]
        output = self._run_generator(call)
        if _are_finite(trees.list_tensors(output)):  # masks hold infinities, and do no harm
            return output
        for buffer, saved_buffer in zip(self._generator.buffers(), saved_buffers, strict=True):
            buffer.data.copy_(saved_buffer)
        return trees.map_tensors(_detach_as_leaf, output)

    def _run_generator(self, call: Call) -> object:
        """Runs the forward pass in the modes of the calling site."""
        args, kwargs = call.inputs
        with self._modes.apply(call.modes):
            # The hooks of the module itself run at the site.
            return self._generator.forward(*args, **kwargs)

    def _record_output(self, site: int, call: Call, output: object) -> CallResult:
        """Keeps the tensors of ``output`` for a later backward pass, and returns the answer to ``call``."""
        try:
            tensors = trees.list_tensors(output)
        except ValueError as error:
            raise RuntimeError(
                f"attach: the generator returned {error}, which cannot travel to a site; return tensors, "
                f"numbers and strings in lists, tuples, dicts or dataclasses, or {USE_DATA_PARALLEL}"
            ) from None
        self._outputs[site][call.number] = tensors
        differentiable_indices = [index for index, tensor in enumerate(tensors) if tensor.requires_grad]
        state = None if call.random_state is None else get_random_state(self.device)
        return CallResult(output, differentiable_indices, state)

    def backward(self, requests: Mapping[int, Gradients], site_weights: Mapping[int, float]) -> bool:
        """Backpropagates the weighted mean of the sites' feedback; returns whether the result is finite."""
        if any(request.zero_grad for request in requests.values()):
            self._generator.zero_grad()
        passes, inverse_scale = self._merge_feedback(requests, site_weights)
        for index in _collect_parameters_with_grad(requests.values()):
            self._parameters[index].requires_grad_(True)  # a later call may have frozen it
        for backward_pass in passes:
            outputs = [feedback.output for feedback in backward_pass]
            output_grads = [feedback.grad for feedback in backward_pass]
            torch.autograd.backward(outputs, output_grads, retain_graph=True)
        grads = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        if inverse_scale != 1.0:
            for grad in grads:
                grad.mul_(inverse_scale)
        if _are_finite(grads):
            return True
        self._generator.zero_grad()
        if inverse_scale == 1.0:  # with a GradScaler, overflows are expected
            LOG.warning("dance.gan: the generator's gradients have NaN or infinity; it skips this step")
        return False

    def _merge_feedback(
        self, requests: Mapping[int, Gradients], site_weights: Mapping[int, float]
    ) -> tuple[list[_BackwardPass], float]:
        """Merges the n-th backward passes of all sites into one, scaling each site's gradients by its share.

        The sites' GradScalers may differ, so all gradients are brought to the smallest loss scale. The result
        is the passes, and the inverse of that scale.
        """
        site_passes = {}
        for site, request in requests.items():
            passes = self._match_feedback(site, request)
            if passes:
                site_passes[site] = passes
        total_weight = sum(site_weights.get(site, 0.0) for site in site_passes)
        inverse_scale = max((requests[site].inverse_scale for site in site_passes), default=1.0)
        merged_passes: dict[int, _BackwardPass] = defaultdict(list)
        for site, passes in site_passes.items():
            share = 1.0 / len(site_passes)  # before the first epoch no weights are known
            if total_weight > 0:
                share = site_weights.get(site, 0.0) / total_weight
            share *= requests[site].inverse_scale / inverse_scale
            for index, backward_pass in enumerate(passes):
                for output, grad in backward_pass:
                    weighted_grad = grad.to(output.device) * share
                    merged_passes[index].append(_Feedback(output, weighted_grad))
        return list(merged_passes.values()), inverse_scale

    def _match_feedback(self, site: int, request: Gradients) -> list[_BackwardPass]:
        """Pairs a site's feedback with its outputs; returns no pass if the feedback is not finite."""
        passes = []
        for output_ids, grads in zip(request.outputs, request.feedback, strict=True):
            backward_pass = []
            for (number, index), grad in zip(output_ids, grads, strict=True):
                outputs = self._outputs[site].get(number)
                if outputs is None:  # the graph was freed when a rank was lost or joined
                    continue
                if not 0 <= index < len(outputs) or grad.shape != outputs[index].shape:
                    raise PeerError(f"node {site} sent an invalid message: its feedback fits no output")
                if not _are_finite([grad]):
                    return []
                backward_pass.append(_Feedback(outputs[index], grad))
            if backward_pass:
                passes.append(backward_pass)
        return passes

    def compute_norms(self, requests: Mapping[int, Norms]) -> dict[int, list[float]]:
        """Returns for each site the gradient norms of all parameters, of the order that it has asked for."""
        norms = {}
        for order in {request.order for request in requests.values()}:
            norms[order] = [_compute_grad_norm(parameter, order) for parameter in self._parameters]
        return {site: norms[request.order] for site, request in requests.items()}

    def change_gradients(self, requests: Mapping[int, Change]) -> None:
        """Scales or clamps the gradients. All sites have seen the same norms, so the first one decides."""
        first_request = next(iter(requests.values()))
        for index, method, arguments in first_request.operations:
            grad = self._parameters[index].grad
            if grad is not None:
                getattr(grad, method)(*arguments)  # checked on receipt against `stand_ins.CHANGES`

    def step(self, requests: Mapping[int, Step], loader_lengths: Mapping[int, int]) -> None:
        """Steps with the learning rates of the site with the longest loader, whose length is an epoch's.

        Among equals, the site whose schedulers have run longest decides.
        """
        leader = max(requests, key=lambda site: (loader_lengths.get(site, 0), requests[site].steps_taken))
        set_hyperparameters(self._optimizer, requests[leader].param_groups)
        parameters_with_grad = _collect_parameters_with_grad(requests.values())
        for index, parameter in enumerate(self._parameters):
            if index not in parameters_with_grad:
                parameter.grad = None
        self._optimizer.step()
        self._outputs.clear()


def _copy_modules(generator: nn.Module) -> nn.Module:
    """Returns a copy that shares all tensors with ``generator``."""
    tensors: list[Tensor] = [*generator.parameters(), *generator.buffers()]
    for module in generator.modules():
        attributes = list(vars(module).values())  # a snapshot, as the script's thread may change them
        tensors.extend(value for value in attributes if isinstance(value, Tensor))
    return deepcopy(generator, memo={id(tensor): tensor for tensor in tensors})


def _group_joinable_calls(calls: Mapping[int, Call], modes: Modes) -> list[dict[int, Call]]:
    """Groups the calls that differ only in the rows of their inputs."""
    groups: dict[str, dict[int, Call]] = defaultdict(dict)
    for site, call in calls.items():
        structure, inputs = trees.split(call.inputs)
        if _is_batch(inputs) and _are_finite(inputs):
            row_types = [(tensor.shape[1:], tensor.dtype, tensor.device) for tensor in inputs]
            # Modes also carry module attributes that a site has set. Those that would change nothing here
            # must not separate the calls.
            key = str((structure, row_types, modes.drop_current_attributes(call.modes)))
        else:
            key = str(site)  # a group of its own
        groups[key][site] = call
    return list(groups.values())


def _is_batch(inputs: list[Tensor]) -> bool:
    """Returns whether there are inputs, and all have a first dimension of the same size."""
    if any(tensor.dim() == 0 for tensor in inputs):
        return False
    batch_sizes = {len(tensor) for tensor in inputs}
    return len(batch_sizes) == 1


def _collect_parameters_with_grad(requests: Iterable[Gradients | Step]) -> set[int]:
    """Returns the indices of the parameters that have a gradient at any site."""
    indices: set[int] = set()
    for request in requests:
        indices.update(request.parameters_with_grad)
    return indices


def _compute_grad_norm(parameter: Tensor, order: float) -> float:
    if parameter.grad is None:
        return 0.0
    return float(torch.linalg.vector_norm(parameter.grad, order))


def _detach_as_leaf(tensor: Tensor) -> Tensor:
    """Detaches ``tensor`` but keeps ``requires_grad``, so that a backward pass runs and reaches no weight."""
    return tensor.detach().requires_grad_(tensor.requires_grad)


def _are_finite(tensors: list[Tensor]) -> bool:
    return are_finite(tensor for tensor in tensors if tensor.is_floating_point())
