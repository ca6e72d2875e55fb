"""The generator at the G-Node: it executes the sites' calls, backward passes and steps, for all at once.

An error that a site's request causes goes to `Failures`, and the requests of the other sites still run.

Samples come from the weights that the G-Node expects to have some steps later. Feedback on the true weights
would be outdated when it arrives, and the game would circle. The expected weights are the true ones plus the
last update for each update in between. The script never sees them.
"""

from __future__ import annotations

import signal
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace

import torch
from msgspec import structs
from torch import Tensor, nn

from dance.base.interrupts import defer_interrupt
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.failures import Failures
from dance.gan.attached.ac_gan.memory import MemoryMeter
from dance.gan.attached.ac_gan.passes.backward import BackwardPasses
from dance.gan.attached.ac_gan.passes.forward import CallTree, ForwardPasses
from dance.gan.attached.ac_gan.passes.private_rng import run_with_private_rng
from dance.gan.attached.ac_gan.passes.versions import WeightVersions
from dance.gan.attached.base.model_set import ModelSet, State
from dance.gan.attached.base.modes import check_hyperparameters, set_hyperparameters
from dance.gan.attached.base.role import MAIN_RANK, Progress
from dance.gan.attached.base.rules import Options
from dance.gan.common import trees
from dance.state.random_state import get_random_state, set_random_state

_PROMPT_SHARE = 0.9


@dataclass(frozen=True, kw_only=True)
class Attendees:
    """The sites of one round."""

    weights: Mapping[int, float]
    loader_lengths: Mapping[int, int]
    expected_sites: Collection[int]  # whose share of an update is kept for their next feedback
    timely_sites: Collection[int]  # whose reports are of this round's step
    training_sites: Collection[int]  # those of them that have had a batch
    held_sites: Collection[int]  # that have missed a part of an update, so that only their feedback counts
    period: int  # as in `Flights`


class LookAheadGenerator:
    """It keeps the last update, and a version of the weights for each step whose feedback is outstanding."""

    def __init__(self, models: ModelSet, options: Options, progress: Progress) -> None:
        self.failures = Failures()
        [self._generator] = models.modules
        [self._optimizer] = models.optimizers
        self._models = models
        self._forward = ForwardPasses(self._generator, self.failures, options, progress)
        # A slow site may miss the last steps of one epoch, and the first ones of the next.
        max_missed_steps = 2 * max(options.max_lag + 1, options.extra_steps) + 1
        self._backward = BackwardPasses(self._forward, self.failures, max_missed_steps)
        self._versions = WeightVersions(keeps_writes=not options.independent_samples)
        self._parameters = self._forward.parts.parameters
        self._device = self._parameters[0].device
        self.joining = self._forward.joining
        self.size = protocol.GeneratorSize(len(self._forward.parts.modules), len(self._parameters))
        self.memory = MemoryMeter(self._forward.parts.devices, has_site=False)
        self._options = options
        self._velocity = [torch.zeros_like(weight) for weight in self._list_weights()]
        self._period = 1  # the steps between the last two updates
        self._age = 0  # the steps since the last update
        self._counted_step: int | None = None
        self._overflow = 0.0
        self._has_overflowed = False
        self.are_finite = True
        """Whether the sites' GradScalers may take the step of the latest feedback."""
        self._leftovers: dict[int, protocol.Leftover] = {}
        self._last_calls: dict[int, protocol.Call] = {}
        self._last_steps: dict[int, protocol.Step] = {}
        self._passed_sites: set[int] = set()  # that have trained in the last update, but not asked for it

    def admit_main(self) -> None:
        """Notes that this process also runs the script's steps, between the passes."""
        self.memory = MemoryMeter(self._forward.parts.devices, has_site=True)

    def begin_epoch(self, *, has_versions: bool) -> None:
        """Weights need versions only if feedback may arrive after the next update."""
        self._forward.has_versions = has_versions
        self._last_calls.clear()
        self._last_steps.clear()

    def _list_weights(self) -> list[Tensor]:
        return [parameter.data for parameter in self._models.trained_parameters()]

    def generate(
        self,
        calls: Mapping[int, protocol.Call],
        steps_ahead: int,
        other_sites: Iterable[int],
        slow_sites: Collection[int] = (),
    ) -> dict[int, protocol.CallResult | None]:
        """Runs the calls of one step, before whose feedback that of ``steps_ahead`` others will come."""
        if not calls:
            return {}
        keeps_rhythm = self._age < self._period
        updates_ahead = (self._age + steps_ahead) // self._period if keeps_rhythm else 0
        self._velocity += map(torch.zeros_like, self._list_weights()[len(self._velocity) :])  # of a new group
        sites = list(calls)
        calls = {site: call for site, call in calls.items() if self._admits(site, call)}
        padding = self._pad(calls, other_sites)
        with ExitStack() as stack:
            if any(call.random_state is not None for call in calls.values()):  # it replaces the script's
                stack.callback(set_random_state, get_random_state(self._device), self._device)
            if self._forward.has_versions:
                stack.enter_context(self.memory.measure_flight(steps_ahead))
                stack.enter_context(defer_interrupt(signal.SIGTERM))  # whose handler saves the weights
                parameters = self._models.trained_parameters()
                stack.enter_context(self._versions.use(parameters, self._velocity, updates_ahead))
            outputs = self._forward.run({**calls, **padding}, slow_sites)
            results = {site: self._make_result(outputs[site]) for site in calls if site in outputs}
        for site in results:
            self._backward.outputs[site][calls[site].number] = replace(outputs[site], tensors=[])
            self._last_calls[site] = calls[site]
        return {site: results.get(site) for site in sites}

    def _admits(self, site: int, call: protocol.Call) -> bool:
        with self.failures.catch(site, "check of inputs"):
            if self._options.check_inputs is not None:
                args, kwargs = call.inputs
                self._options.check_inputs(site, *args, **kwargs)
            return True
        return False

    def _pad(
        self, calls: Mapping[int, protocol.Call], other_sites: Iterable[int]
    ) -> dict[int, protocol.Call]:
        """Repeats the last inputs of ``other_sites``, so that BatchNorm sees all sites in every pass."""
        if not (calls and self.joining.has_batch_norm and self.joining.is_on):
            return {}
        modes = next(iter(calls.values())).modes
        sites = sorted(self._last_calls.keys() & other_sites)
        return {site: structs.replace(self._last_calls[site], modes=modes) for site in sites}

    def _make_result(self, output: CallTree) -> protocol.CallResult:
        indices = [index for index, tensor in enumerate(output.tensors) if tensor.requires_grad]
        state = None if output.call.random_state is None else get_random_state(self._device)
        return protocol.CallResult(trees.join(output.structure, output.tensors), indices, state)

    def compute_norms(self, queries: Mapping[int, protocol.Norms]) -> dict[int, list[float]]:
        """Returns for each site the gradient norms of all parameters, of the order that it has asked for."""
        grads = [parameter.grad for parameter in self._parameters]
        norms = {
            order: [0.0 if grad is None else float(torch.linalg.vector_norm(grad, order)) for grad in grads]
            for order in {query.order for query in queries.values()}
        }
        return {site: norms[query.order] for site, query in queries.items()}

    def answer_aside(self, site: int, query: protocol.Query) -> protocol.Result:
        """Answers a site that takes no part in the present update, and so has no gradients.

        A call runs on a copy, since the script of rank 0 may use the generator, or change its training mode.
        """
        if isinstance(query, protocol.Norms):
            return [0.0] * self.size.parameters
        if not isinstance(query, protocol.Call):
            return isinstance(query, protocol.Finite)
        passes = ForwardPasses(_copy_modules(self._generator), self.failures, self._options, Progress())
        call = structs.replace(query, modes=self._forward.parts.modes.drop_written_attributes(query.modes))
        with self.failures.catch(site, "forward pass"):
            return run_with_private_rng(
                lambda each: self._make_result(passes.run_aside(each)), site, call, self._device
            )
        return None

    def count_batch(self, step: int) -> None:
        """Call it before the updates of ``step``, unless all sites have dropped its samples."""
        self._age += step != self._counted_step
        self._counted_step = step

    def update(self, reports: Mapping[int, protocol.StepReport], attendees: Attendees) -> None:
        """Does what the sites' scripts have done to the generator in one step, which may be nothing."""
        if any(report.is_accumulating for report in reports.values()):
            self._forward.retains |= self._forward.may_retain  # a repeated pass could see other globals
        queues = {site: deque(report.updates) for site, report in reports.items()}
        leftovers = {}
        for site, queue in queues.items():
            if queue and isinstance(queue[-1], protocol.Leftover):
                leftovers[site] = queue[-1]
                queue.pop()
        # If the scripts do not step the generator in each batch, late feedback waits for the next update.
        is_early = self._age < attendees.period and not any(queues[site] for site in attendees.timely_sites)
        for site in queues.keys() & (queues if is_early else attendees.held_sites):
            while queues[site]:
                self.hold(site, queues[site].popleft())
        while heads := {site: queue[0] for site, queue in queues.items() if queue}:
            for site in self.execute_earliest(heads, attendees):
                queues[site].popleft()
        self._leftovers.update(leftovers)
        for site, report in reports.items():
            self.free_graphs(site, report.live_calls)

    def hold(self, site: int, update: protocol.Update) -> None:
        """Keeps feedback for the next update of the other sites, and drops anything else."""
        self._leftovers.pop(site, None)
        if isinstance(update, protocol.Gradients):
            self._backward.add(site, update)

    def apply_leftovers(self, site_weights: Mapping[int, float]) -> None:
        """Gives the weights the gradients that the script expects after its loop."""
        if any(leftover.outputs for leftover in self._leftovers.values()):
            self._forward.retains |= self._forward.may_retain  # the next epoch may continue this update
        if self._leftovers:
            self.backpropagate(self._leftovers, site_weights, late_sites=())
        zeroed_indices = {
            index for leftover in self._leftovers.values() for index in leftover.zeroed_parameters
        }
        for index, parameter in enumerate(self._parameters):
            if index in zeroed_indices and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        self._leftovers = {}

    def backpropagate(
        self,
        requests: Mapping[int, protocol.Gradients],
        site_weights: Mapping[int, float],
        late_sites: Collection[int],
    ) -> bool:
        """Takes the weighted mean of the sites' feedback, and returns whether the gradients are finite."""
        if any(request.zero_grad for request in requests.values()):
            self._generator.zero_grad()
        for site, request in requests.items():
            self._backward.add(site, request)
            for index in request.parameters_with_grad:
                self._parameters[index].requires_grad_(True)  # a later call may have frozen it
        with defer_interrupt(signal.SIGTERM) if self._forward.has_versions else nullcontext():
            return self._backward.run(site_weights, late_sites)

    def execute_earliest(self, heads: Mapping[int, protocol.Update], attendees: Attendees) -> Collection[int]:
        """Executes those of the sites' next updates that come first in a step, and returns their sites.

        Sites may step the generator in different batches, as a script with its own counter does after a
        return. One that has let the last update pass only catches up on it, and its feedback joins the next.
        """
        for site in heads:
            self._leftovers.pop(site, None)
        if heads.keys() <= self._passed_sites:
            for site, update in heads.items():
                self.hold(site, update)
            self._passed_sites -= protocol.narrow(heads, protocol.Step).keys()
            return heads
        if gradients := protocol.narrow(heads, protocol.Gradients):
            self._passed_sites = set(attendees.training_sites) - gradients.keys()
            is_finite = self.backpropagate(gradients, attendees.weights, attendees.expected_sites)
            self._has_overflowed = not is_finite
            # If rank 0 is a site, all skip the step as under DDP. One that has overflowed sends no outputs.
            has_all = MAIN_RANK not in gradients or all(request.outputs for request in gradients.values())
            self.are_finite = is_finite and has_all
            if not is_finite:
                self._overflow = max(request.inverse_scale for request in gradients.values())
            return gradients
        if changes := protocol.narrow(heads, protocol.Change):
            self._change_gradients(changes)
            return changes
        if not self._has_overflowed:  # the sites' GradScalers learn of that too late to skip the step
            self._step(protocol.narrow(heads, protocol.Step), attendees.loader_lengths)
        return heads

    def _change_gradients(self, requests: Mapping[int, protocol.Change]) -> None:
        """Scales or clamps the gradients. All sites have seen the same norms, so the first one decides."""
        for site, request in requests.items():
            with self.failures.catch(site, "clipping"):
                for index, method, arguments in request.operations:
                    if (grad := self._parameters[index].grad) is not None:
                        getattr(grad, method)(*arguments)  # checked on receipt against `protocol.CHANGES`
                return

    def _adopt_rates(self, requests: Mapping[int, protocol.Step], loader_lengths: Mapping[int, int]) -> None:
        """The site with the longest loader decides, and among equals that whose schedulers have run longest.

        Those of slow sites are behind, so the last step of an absent site may decide instead.
        """
        if self._options.extra_steps:
            self._last_steps.update(requests)
            least_steps = _PROMPT_SHARE * max(step.steps_taken for step in self._last_steps.values())
            requests = {
                site: step for site, step in self._last_steps.items() if step.steps_taken >= least_steps
            }
        ranks = {site: (loader_lengths.get(site, 0), step.steps_taken) for site, step in requests.items()}
        for site in sorted(ranks, key=ranks.__getitem__, reverse=True):
            with self.failures.catch(site, "step"):
                check_hyperparameters(self._optimizer, requests[site].param_groups)
                set_hyperparameters(self._optimizer, requests[site].param_groups)
                return

    def _step(self, requests: Mapping[int, protocol.Step], loader_lengths: Mapping[int, int]) -> None:
        """Steps the optimizer. Several steps within one batch count as one update."""
        self._adopt_rates(requests, loader_lengths)
        parameters_with_grad = {
            index for request in requests.values() for index in request.parameters_with_grad
        }
        for index, parameter in enumerate(self._parameters):
            if index not in parameters_with_grad:
                parameter.grad = None
        self._versions.forget()
        if not self._forward.has_versions:  # the step outdates all graphs
            self._backward.outputs.clear()
        weights = self._list_weights()
        changes = torch._foreach_neg(weights)
        with self._forward.parts.modes.note_written_switches():  # by the optimizer's hooks
            self._optimizer.step()
        torch._foreach_add_(changes, self._list_weights()[: len(weights)])
        if self._age > 0:
            self._period = self._age
        else:
            torch._foreach_add_(changes[: len(self._velocity)], self._velocity)
        self._velocity = list(changes)
        self._age = 0

    def take_overflow(self) -> float:
        """Returns `Delivery.overflow`, once."""
        overflow = self._overflow
        self._overflow = 0.0
        return overflow

    def free_graphs(self, site: int, live_calls: Collection[int] = ()) -> None:
        """Frees the graphs of the calls of ``site``, except those that it can still send feedback for."""
        outputs = self._backward.outputs[site]
        for number in outputs.keys() - live_calls:
            del outputs[number]

    def state_dict(self) -> State:
        return {
            "joining": self.joining.state_dict(),
            "velocity": [tensor.clone() for tensor in self._velocity],
            "overflow": self._overflow,
            "rhythm": (self._period, self._age),
        }

    def load_state_dict(self, state: State) -> None:
        self.joining.load_state_dict(state["joining"])
        for tensor, saved_tensor in zip(self._velocity, state["velocity"], strict=False):
            tensor.copy_(saved_tensor)
        self._overflow = state["overflow"]
        self._period, self._age = state["rhythm"]


def _copy_modules(generator: nn.Module) -> nn.Module:
    """Returns a copy that shares all tensors with ``generator``."""
    tensors: list[Tensor] = [*generator.parameters(), *generator.buffers()]
    for module in generator.modules():
        attributes = list(vars(module).values())  # a snapshot, as the script's thread may change them
        tensors.extend(value for value in attributes if isinstance(value, Tensor))
    return deepcopy(generator, memo={id(tensor): tensor for tensor in tensors})
