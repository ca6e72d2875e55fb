"""The generator at the G-Node, which draws samples from the weights that it expects to have some steps later.

Feedback on the true weights would be outdated when it arrives, and the game would circle. The expected
weights are the true ones plus the last update for each update in between. The script never sees them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import TypedDict, cast

import torch
from torch import Tensor

from dance.gan.attached.ac_gan.memory import MemoryMeter
from dance.gan.attached.ac_gan.passes.forward import PassSettings
from dance.gan.attached.ac_gan.passes.joining import JoiningState
from dance.gan.attached.ac_gan.passes.served import ServedGenerator
from dance.gan.attached.ac_gan.protocol.failures import Failures
from dance.gan.attached.ac_gan.protocol.messages import StepReport
from dance.gan.attached.ac_gan.protocol.requests import (
    Call,
    CallResult,
    Change,
    Finite,
    Gradients,
    Leftover,
    Norms,
    Query,
    Result,
    Step,
    Update,
    narrow,
)
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import MAIN_RANK, Progress
from dance.gan.attached.base.rules import Options

_PROMPT_SHARE = 0.9
_PADDING = -1  # the number of a call that only fills a joint batch


@dataclass(frozen=True, kw_only=True)
class Attendees:
    """The sites of one round."""

    weights: Mapping[int, float]
    loader_lengths: Mapping[int, int]
    expected_sites: Collection[int]  # whose share of an update is kept for their next feedback
    timely_sites: Collection[int]  # whose reports are of this round's step
    held_sites: Collection[int]  # that have missed a part of an update, so that only their feedback counts
    period: int  # as in `Flights`


class LookAheadState(TypedDict):
    joining: JoiningState
    velocity: list[Tensor]
    overflow: float
    rhythm: tuple[int, int]  # the period and the age


class LookAheadGenerator:
    """It keeps the last update, and a version of the weights for each step whose feedback is outstanding."""

    def __init__(self, models: ModelSet, options: Options, progress: Progress) -> None:
        self.failures = Failures()
        self._served = ServedGenerator(
            models.modules[0],
            models.optimizers[0],
            self.failures,
            max(options.max_lag + 1, options.extra_steps),
            settings=PassSettings(
                has_versions=True,
                retains=options.extra_steps > 0 and not options.recompute,  # a joint pass awaits late sites
                recomputes=options.recompute,
                independent_samples=options.independent_samples,
                batch_norm=options.batch_norm,
                progress=progress,
            ),
        )
        self.size = self._served.size
        self.memory = MemoryMeter(self._served.forward_passes.parts.devices, has_site=False)
        self._check_inputs = options.check_inputs
        self._velocity = [torch.zeros_like(weight) for weight in self._list_weights()]
        self._period = 1  # the steps between the last two updates
        self._age = 0  # the steps since the last update
        self._counted_step: int | None = None
        self._overflow = 0.0
        self._has_overflowed = False
        self.are_finite = True
        """Whether the sites' GradScalers may take the step of the latest feedback."""
        self._leftovers: dict[int, Leftover] = {}
        self._last_calls: dict[int, Call] = {}
        self._has_extra_steps = options.extra_steps > 0
        self._last_steps: dict[int, Step] = {}

    def admit_main(self) -> None:
        """Notes that this process also runs the script's steps, between the passes."""
        self.memory = MemoryMeter(self._served.forward_passes.parts.devices, has_site=True)

    def begin_epoch(self, *, has_versions: bool) -> None:
        """Weights need versions only if feedback may arrive after the next update."""
        self._served.forward_passes.has_versions = has_versions
        self._last_calls.clear()
        self._last_steps.clear()

    def _list_weights(self) -> list[Tensor]:
        return [parameter.data for parameter in self._served.list_trained_parameters()]

    def generate(
        self,
        calls: Mapping[int, Call],
        steps_ahead: int,
        other_sites: Iterable[int],
        slow_sites: Collection[int] = (),
    ) -> dict[int, CallResult | None]:
        """Runs the calls of one step, before whose feedback that of ``steps_ahead`` others will come."""
        if not calls:
            return {}
        keeps_rhythm = self._age < self._period
        updates_ahead = (self._age + steps_ahead) // self._period if keeps_rhythm else 0
        self._velocity += map(torch.zeros_like, self._list_weights()[len(self._velocity) :])  # of a new group
        sites = list(calls)
        calls = {site: call for site, call in calls.items() if self._admits(site, call)}
        padding = self._pad(calls, other_sites)
        has_versions = self._served.forward_passes.has_versions
        with self.memory.measure_flight(steps_ahead) if has_versions else nullcontext():
            results = self._served.forward({**calls, **padding}, slow_sites, self._velocity, updates_ahead)
        for site in padding:
            self._served.free_graph(site, _PADDING)
        self._last_calls.update({site: call for site, call in calls.items() if results[site] is not None})
        return {site: results.get(site) for site in sites}

    def _admits(self, site: int, call: Call) -> bool:
        with self.failures.catch(site, "check of inputs"):
            if self._check_inputs is not None:
                args, kwargs = call.inputs
                self._check_inputs(site, *args, **kwargs)
            return True
        return False

    def _pad(self, calls: Mapping[int, Call], other_sites: Iterable[int]) -> dict[int, Call]:
        """Repeats the last inputs of ``other_sites``, so that BatchNorm sees all sites in every pass."""
        joining = self._served.forward_passes.joining
        if not (calls and joining.has_batch_norm and joining.is_on):
            return {}
        modes = next(iter(calls.values())).modes
        sites = sorted(self._last_calls.keys() & other_sites)
        return {site: replace(self._last_calls[site], number=_PADDING, modes=modes) for site in sites}

    def compute_norms(self, queries: Mapping[int, Norms]) -> dict[int, list[float]]:
        return self._served.compute_norms(queries)

    def answer_aside(self, site: int, query: Query) -> Result:
        """Answers a site that takes no part in the present update, and so has no gradients."""
        if isinstance(query, Call):
            result = self._served.forward_on_copy(site, query)
            self._served.free_graph(site, query.number)
            return result
        return [0.0] * self.size.parameters if isinstance(query, Norms) else isinstance(query, Finite)

    def count_batch(self, step: int) -> None:
        """Call it before the updates of ``step``, unless all sites have dropped its samples."""
        self._age += step != self._counted_step
        self._counted_step = step

    def update(self, reports: Mapping[int, StepReport], attendees: Attendees) -> None:
        """Does what the sites' scripts have done to the generator in one step, which may be nothing."""
        if any(report.is_accumulating for report in reports.values()):
            self._served.forward_passes.retain_graphs()  # a repeated pass could see other globals
        queues = {site: deque(report.updates) for site, report in reports.items()}
        leftovers = {}
        for site, queue in queues.items():
            if queue and isinstance(queue[-1], Leftover):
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

    def hold(self, site: int, update: Update) -> None:
        """Keeps feedback for the next update of the other sites, and drops anything else."""
        self._leftovers.pop(site, None)
        self._served.add_feedback(narrow({site: update}, Gradients))

    def apply_leftovers(self, site_weights: Mapping[int, float]) -> None:
        """Gives the weights the gradients that the script expects after its loop."""
        if self._leftovers:
            if any(leftover.outputs for leftover in self._leftovers.values()):
                self._served.forward_passes.retain_graphs()  # the next epoch may continue this update
            self._served.backward(self._leftovers, site_weights, late_sites=())
        for leftover in self._leftovers.values():
            self._served.fill_missing_grads(set(leftover.zeroed_parameters))
        self._leftovers = {}

    def execute_earliest(self, heads: Mapping[int, Update], attendees: Attendees) -> Collection[int]:
        """Executes those of the sites' next updates that come first in a step, and returns their sites."""
        for site in heads:
            self._leftovers.pop(site, None)
        if gradients := narrow(heads, Gradients):
            is_finite = self._served.backward(gradients, attendees.weights, attendees.expected_sites)
            self._has_overflowed = not is_finite
            # If rank 0 is a site, all skip the step as under DDP. One that has overflowed sends no outputs.
            has_all = MAIN_RANK not in gradients or all(request.outputs for request in gradients.values())
            self.are_finite = is_finite and has_all
            if not is_finite:
                self._overflow = max(request.inverse_scale for request in gradients.values())
            return gradients
        if changes := narrow(heads, Change):
            self._served.change_gradients(changes)
            return changes
        if not self._has_overflowed:  # the sites' GradScalers learn of that too late to skip the step
            self._step(narrow(heads, Step), attendees.loader_lengths)
        return heads

    def _adopt_leading_rates(
        self, requests: Mapping[int, Step], lengths: Mapping[int, int]
    ) -> Mapping[int, Step]:
        """The longest loader decides, except at slow sites, whose schedulers are behind."""
        self._last_steps.update(requests)
        counts = {site: request.steps_taken for site, request in self._last_steps.items()}
        prompt_sites = [
            site for site, count in counts.items() if count >= _PROMPT_SHARE * max(counts.values())
        ]
        leader = max(prompt_sites, key=lambda site: (lengths.get(site, 0), counts[site]))
        groups = self._last_steps[leader].param_groups
        return {site: replace(request, param_groups=groups) for site, request in requests.items()}

    def _step(self, requests: Mapping[int, Step], loader_lengths: Mapping[int, int]) -> None:
        """Steps the optimizer. Several steps within one batch count as one update."""
        if self._has_extra_steps:
            requests = self._adopt_leading_rates(requests, loader_lengths)
        weights = self._list_weights()
        changes = torch._foreach_neg(weights)
        self._served.step(requests, loader_lengths)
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
        self._served.free_graphs(site, list(live_calls))

    def save_rules(self) -> dict[str, object]:
        return {"joining": self._served.forward_passes.joining.state_dict()}

    def load_rules(self, state: Mapping[str, object]) -> None:
        joining = self._served.forward_passes.joining
        joining.load_state_dict(cast("JoiningState | None", state.get("joining")))

    def state_dict(self) -> LookAheadState:
        return {
            "joining": self._served.forward_passes.joining.state_dict(),
            "velocity": [tensor.clone() for tensor in self._velocity],
            "overflow": self._overflow,
            "rhythm": (self._period, self._age),
        }

    def load_state_dict(self, state: LookAheadState) -> None:
        self.load_rules(state)
        for tensor, saved_tensor in zip(self._velocity, state["velocity"], strict=False):
            tensor.copy_(saved_tensor)
        self._overflow = state["overflow"]
        self._period, self._age = state["rhythm"]
