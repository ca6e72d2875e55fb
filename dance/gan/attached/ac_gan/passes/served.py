"""The generator at the G-Node: it executes the sites' calls, backward passes and steps, for all at once.

The output of a call is kept with its autograd graph until the site sends feedback for it. An error that a
site's request causes goes to `Failures`, and the requests of the other sites still run.
"""

from __future__ import annotations

import signal
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.base.interrupts import defer_interrupt
from dance.errors import PeerError
from dance.gan.attached.ac_gan.passes.backward import BackwardPasses, Feedback, OutputGrad
from dance.gan.attached.ac_gan.passes.forward import CallTree, ForwardPasses, PassSettings
from dance.gan.attached.ac_gan.passes.private_rng import keep_script_rng, run_with_private_rng
from dance.gan.attached.ac_gan.passes.versions import WeightVersions
from dance.gan.attached.ac_gan.protocol.failures import Failures
from dance.gan.attached.ac_gan.protocol.requests import (
    Call,
    CallResult,
    Change,
    GeneratorSize,
    Gradients,
    Norms,
    Step,
)
from dance.gan.attached.base.modes import check_hyperparameters, set_hyperparameters
from dance.gan.attached.base.rng import get_random_state
from dance.gan.common import trees


class ServedGenerator:
    """Runs the real generator and its optimizer. Most methods take one request per site, by rank.

    Feedback comes at most ``max_delay`` steps after its samples.
    """

    def __init__(
        self,
        generator: nn.Module,
        optimizer: Optimizer,
        failures: Failures,
        max_delay: int,
        settings: PassSettings,
    ) -> None:
        self._generator = generator
        self._optimizer = optimizer
        self._failures = failures
        self._parameters = list(generator.parameters())
        self._outputs: dict[int, dict[int, CallTree]] = defaultdict(dict)  # by site and call
        self._versions = WeightVersions(keeps_writes=not settings.independent_samples)
        self.forward_passes = ForwardPasses(generator, failures, settings)
        # A slow site may miss the last steps of one epoch, and the first ones of the next.
        self._backward = BackwardPasses(self._parameters, self.forward_passes, failures, 2 * max_delay + 1)
        self.device = self._parameters[0].device
        self.size = GeneratorSize(len(list(generator.modules())), len(self._parameters))

    def free_graphs(self, site: int, live_calls: list[int]) -> None:
        """Frees the graphs of the calls of ``site``, except those that it can still send feedback for."""
        for number in self._outputs[site].keys() - live_calls:
            del self._outputs[site][number]

    def free_graph(self, site: int, number: int) -> None:
        self._outputs[site].pop(number, None)

    def list_trained_parameters(self) -> list[Tensor]:
        return list(
            dict.fromkeys(tensor for group in self._optimizer.param_groups for tensor in group["params"])
        )

    def forward(
        self,
        calls: Mapping[int, Call],
        slow_sites: Collection[int],
        velocity: Sequence[Tensor] = (),
        updates_ahead: int = 0,
    ) -> dict[int, CallResult | None]:
        """Runs one call per site, and returns the results by site; None for a call that has failed."""
        with keep_script_rng(calls.values(), self.device), ExitStack() as stack:
            if self.forward_passes.has_versions:
                stack.enter_context(defer_interrupt(signal.SIGTERM))  # whose handler saves the weights
                stack.enter_context(
                    self._versions.use(self.list_trained_parameters(), velocity, updates_ahead)
                )
            outputs = self.forward_passes.run(calls, slow_sites)
            return {site: self._record_output(site, outputs.get(site)) for site in calls}

    def forward_on_copy(self, site: int, call: Call) -> CallResult | None:
        """Runs a call while the script of rank 0 may use the generator, or change its training mode."""
        passes = ForwardPasses(_copy_modules(self._generator), self._failures, PassSettings())
        call = replace(call, modes=self.forward_passes.parts.modes.drop_written_attributes(call.modes))

        def run(call: Call) -> CallResult | None:
            outputs = passes.run_separately({site: call})
            return self._record_output(site, outputs.get(site))

        return run_with_private_rng(run, site, call, self.device)

    def _record_output(self, site: int, output: CallTree | None) -> CallResult | None:
        """Keeps ``output`` for a later backward pass, and returns the answer to its call."""
        if output is None:
            return None
        self._outputs[site][output.call.number] = replace(output, tensors=[])
        differentiable_indices = [
            index for index, tensor in enumerate(output.tensors) if tensor.requires_grad
        ]
        state = None if output.call.random_state is None else get_random_state(self.device)
        return CallResult(trees.join(output.structure, output.tensors), differentiable_indices, state)

    def backward(
        self,
        requests: Mapping[int, Gradients],
        site_weights: Mapping[int, float],
        late_sites: Collection[int],
    ) -> bool:
        """Backpropagates the weighted mean of the sites' feedback; returns whether the result is finite."""
        if any(request.zero_grad for request in requests.values()):
            self._generator.zero_grad()
        self.add_feedback(requests)
        for index in _collect_parameters_with_grad(requests.values()):
            self._parameters[index].requires_grad_(True)  # a later call may have frozen it
        with defer_interrupt(signal.SIGTERM) if self.forward_passes.has_versions else ExitStack():
            return self._backward.run(site_weights, late_sites)

    def fill_missing_grads(self, indices: Collection[int]) -> None:
        for index, parameter in enumerate(self._parameters):
            if index in indices and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)

    def add_feedback(self, requests: Mapping[int, Gradients]) -> None:
        """Keeps the sites' feedback for the next `backward`."""
        feedbacks = [self._match_feedback(site, request) for site, request in requests.items()]
        for feedback in feedbacks:
            self._backward.add(feedback)

    def _match_feedback(self, site: int, request: Gradients) -> Feedback:
        """Pairs a site's gradients with its outputs."""
        passes = []
        for output_ids, grads in zip(request.outputs, request.feedback, strict=True):
            backward_pass = []
            for (number, index), grad in zip(output_ids, grads, strict=True):
                output = self._outputs[site].get(number)
                if output is None:  # the graph was freed when a rank was lost or joined
                    continue
                place = output.place
                if place is None or not 0 <= index < len(place.shapes) or grad.shape != place.shapes[index]:
                    raise PeerError(f"node {site} sent an invalid message: its feedback fits no output")
                backward_pass.append(OutputGrad(output.call, place, index, grad))
            if backward_pass:
                passes.append(backward_pass)
        return Feedback(site, passes, request.inverse_scale)

    def compute_norms(self, requests: Mapping[int, Norms]) -> dict[int, list[float]]:
        """Returns for each site the gradient norms of all parameters, of the order that it has asked for."""
        norms = {}
        for order in {request.order for request in requests.values()}:
            norms[order] = [_compute_grad_norm(parameter, order) for parameter in self._parameters]
        return {site: norms[request.order] for site, request in requests.items()}

    def change_gradients(self, requests: Mapping[int, Change]) -> None:
        """Scales or clamps the gradients. All sites have seen the same norms, so the first one decides."""
        for site, request in requests.items():
            with self._failures.catch(site, "clipping"):
                self._apply_change(request)
                return

    def _apply_change(self, request: Change) -> None:
        for index, method, arguments in request.operations:
            grad = self._parameters[index].grad
            if grad is not None:
                getattr(grad, method)(*arguments)  # checked on receipt against `requests.CHANGES`

    def step(self, requests: Mapping[int, Step], loader_lengths: Mapping[int, int]) -> None:
        """Steps with the learning rates of the site with the longest loader, whose length is an epoch's.

        Among equals, the site whose schedulers have run longest decides.
        """
        candidates = sorted(
            requests, key=lambda site: (loader_lengths.get(site, 0), requests[site].steps_taken), reverse=True
        )
        for site in candidates:
            with self._failures.catch(site, "step"):
                check_hyperparameters(self._optimizer, requests[site].param_groups)
                set_hyperparameters(self._optimizer, requests[site].param_groups)
                break
        parameters_with_grad = _collect_parameters_with_grad(requests.values())
        for index, parameter in enumerate(self._parameters):
            if index not in parameters_with_grad:
                parameter.grad = None
        self._versions.forget()
        if not self.forward_passes.has_versions:  # the step outdates all graphs
            self._outputs.clear()
        with self.forward_passes.parts.modes.note_written_switches():  # by the optimizer's hooks
            self._optimizer.step()


def _copy_modules(generator: nn.Module) -> nn.Module:
    """Returns a copy that shares all tensors with ``generator``."""
    tensors: list[Tensor] = [*generator.parameters(), *generator.buffers()]
    for module in generator.modules():
        attributes = list(vars(module).values())  # a snapshot, as the script's thread may change them
        tensors.extend(value for value in attributes if isinstance(value, Tensor))
    return deepcopy(generator, memo={id(tensor): tensor for tensor in tensors})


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
