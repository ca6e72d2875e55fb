"""The generator at the G-Node, which draws samples from the weights that it expects to have some steps later.

Feedback on the true weights would be outdated when it arrives, and the game would circle. The expected
weights are the true ones plus the last update for each step in between. The script never sees them.
"""

from __future__ import annotations

import signal
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import TypedDict

import torch
from torch import Tensor

from dance.base.interrupts import defer_interrupt
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.g_node.forward import JoiningState
from dance.gan.attached.g_node.generator import ServedGenerator
from dance.gan.attached.g_node.joint_requests import narrow
from dance.gan.attached.methods.pipelined_ac_gan.messages import (
    Preview,
    StepReport,
    Update,
)
from dance.gan.attached.protocol.failures import Failures
from dance.gan.attached.protocol.requests import (
    Call,
    CallResult,
    Change,
    Gradients,
    Step,
)


class LookAheadState(TypedDict):
    joining: JoiningState
    velocity: list[Tensor]  # these two are missing in the states of other methods
    overflow: float


class LookAheadGenerator:
    """It keeps two copies of the trained weights, and a graph for each step whose feedback is outstanding."""

    def __init__(self, models: ModelSet, max_lag: int) -> None:
        self.failures = Failures()
        self._served = ServedGenerator(models.modules[0], models.optimizers[0], self.failures, max_lag + 1)
        self.size = self._served.size
        self._parameters = models.trained_parameters()
        self._velocity = [torch.zeros_like(parameter) for parameter in self._parameters]
        self._backup = [torch.empty_like(parameter) for parameter in self._parameters]
        self._overflow = 0.0

    @defer_interrupt(signal.SIGTERM)  # whose handler saves the weights
    def generate(self, calls: Mapping[int, Call], steps_ahead: int) -> dict[int, CallResult | None]:
        """Runs the calls of one step, before whose update ``steps_ahead`` others will come."""
        tensors = self._back_up_weights()
        try:
            torch._foreach_add_(tensors, self._velocity, alpha=steps_ahead)
            return self._served.forward(calls, slow_sites=())
        finally:
            torch._foreach_copy_(tensors, self._backup)
            torch.clear_autocast_cache()  # it has casts of the expected weights

    def preview(self, site: int, call: Call) -> Preview:
        result = self._served.forward_on_copy(site, call)
        self._served.free_graph(site, call.number)
        return Preview(result, self.failures.pop(site))

    def update(
        self,
        reports: Mapping[int, StepReport],
        site_weights: Mapping[int, float],
        loader_lengths: Mapping[int, int],
    ) -> None:
        """Does what the sites' scripts have done to the generator in one step, which may be nothing."""
        self._back_up_weights()
        queues = {site: deque(report.updates) for site, report in reports.items()}
        while heads := {site: queue[0] for site, queue in queues.items() if queue}:
            for site in self._execute_earliest(heads, site_weights, loader_lengths):
                queues[site].popleft()
        torch._foreach_copy_(self._velocity, [parameter.data for parameter in self._parameters])
        torch._foreach_sub_(self._velocity, self._backup)
        for site, report in reports.items():
            self._served.free_graphs(site, report.live_calls)

    def _execute_earliest(
        self,
        heads: Mapping[int, Update],
        site_weights: Mapping[int, float],
        loader_lengths: Mapping[int, int],
    ) -> Collection[int]:
        """Executes those of the sites' next updates that come first in a step, and returns their sites."""
        if gradients := narrow(heads, Gradients):
            if not self._served.backward(gradients, site_weights, late_sites=()):
                self._overflow = max(request.inverse_scale for request in gradients.values())
            return gradients
        if changes := narrow(heads, Change):
            self._served.change_gradients(changes)
            return changes
        self._served.step_optimizer(narrow(heads, Step), loader_lengths)
        return heads

    def take_overflow(self) -> float:
        """Returns `Delivery.overflow`, once."""
        overflow = self._overflow
        self._overflow = 0.0
        return overflow

    def free_graphs(self, sites: Iterable[int]) -> None:
        for site in sites:
            self._served.free_graphs(site, live_calls=[])

    def _back_up_weights(self) -> list[Tensor]:
        """Returns the weights as tensors whose changes autograd does not see."""
        tensors = [parameter.data for parameter in self._parameters]
        torch._foreach_copy_(self._backup, tensors)
        return tensors

    def state_dict(self) -> LookAheadState:
        return {
            "joining": self._served.forward_passes.state_dict(),
            "velocity": [tensor.clone() for tensor in self._velocity],
            "overflow": self._overflow,
        }

    def load_state_dict(self, state: LookAheadState) -> None:
        self._served.forward_passes.load_state_dict(state.get("joining"))
        for tensor, saved_tensor in zip(self._velocity, state.get("velocity", ()), strict=False):
            tensor.copy_(saved_tensor)
        self._overflow = state.get("overflow", 0.0)
