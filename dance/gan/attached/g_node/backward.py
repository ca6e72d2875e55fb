"""The backward passes of the generator at the G-Node, which take the weighted mean of the sites' feedback."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

from dance.distributed.pcie import are_finite
from dance.gan.attached.base.role import LOG
from dance.gan.attached.g_node.forward import CallTree, ForwardPasses
from dance.gan.attached.protocol.failures import Failures


class OutputGrad(NamedTuple):
    """A site's gradient at one tensor of an output."""

    output: CallTree
    tensor_index: int
    grad: Tensor


@dataclass(frozen=True)
class Feedback:
    """The gradients that a site has sent for one step, by backward pass."""

    site: int
    passes: list[list[OutputGrad]]
    inverse_scale: float  # of its GradScaler

    def list_grads(self) -> list[Tensor]:
        return [output_grad.grad for backward_pass in self.passes for output_grad in backward_pass]


class BackwardPasses:
    """Collects feedback, and turns it into the gradients of ``parameters``.

    The feedback of a late site also counts for the steps that it has missed, up to ``max_missed_steps``.
    """

    def __init__(
        self,
        parameters: list[nn.Parameter],
        forward: ForwardPasses,
        failures: Failures,
        max_missed_steps: int,
    ) -> None:
        self._parameters = parameters
        self._forward = forward
        self._failures = failures
        self._max_missed_steps = max_missed_steps
        self._missed_steps = Counter[int]()
        self._pending_feedback: list[Feedback] = []

    def add(self, feedback: Feedback) -> None:
        if feedback.passes:
            self._pending_feedback.append(feedback)

    def run(self, site_weights: Mapping[int, float], late_sites: Collection[int]) -> bool:
        """Backpropagates all feedback since the last call, and returns whether the gradients are finite."""
        feedbacks = _select_finite(self._pending_feedback)
        self._pending_feedback = []
        # The sites' GradScalers may differ, so all gradients are brought to the smallest loss scale.
        inverse_scale = max((feedback.inverse_scale for feedback in feedbacks), default=1.0)
        while feedbacks:
            shares = self._compute_shares(feedbacks, site_weights, late_sites)
            try:
                self._accumulate(feedbacks, shares, inverse_scale)
            except Exception as error:
                feedbacks = self._drop_failing(feedbacks, error)
            else:
                self._count_missed_steps(shares, late_sites)
                break
        return self._unscale(inverse_scale)

    def _compute_shares(
        self, feedbacks: list[Feedback], site_weights: Mapping[int, float], late_sites: Collection[int]
    ) -> dict[int, float]:
        """Returns the factor on each site's feedback. Late sites stay in the total, and catch up later."""
        counts = Counter(feedback.site for feedback in feedbacks)
        total_weight = sum(site_weights.get(site, 0.0) for site in sorted({*counts, *late_sites}))
        shares = {}
        for site, count in counts.items():
            share = 1.0 / len(counts)  # before the first epoch no weights are known
            if total_weight > 0:
                share = site_weights.get(site, 0.0) / total_weight
            shares[site] = share * (1 + self._missed_steps[site]) / count
        return shares

    def _count_missed_steps(self, served_sites: Collection[int], late_sites: Collection[int]) -> None:
        for site in late_sites:
            self._missed_steps[site] = min(self._missed_steps[site] + 1, self._max_missed_steps)
        for site in served_sites:
            self._missed_steps[site] = 0

    def _accumulate(
        self, feedbacks: list[Feedback], shares: Mapping[int, float], inverse_scale: float
    ) -> None:
        """Runs the n-th backward passes of all sites as one. After an error the gradients are as before."""
        outputs: dict[int, list[Tensor]] = defaultdict(list)
        grads: dict[int, list[Tensor]] = defaultdict(list)
        for feedback in feedbacks:
            factor = shares[feedback.site] * (feedback.inverse_scale / inverse_scale)
            for pass_index, backward_pass in enumerate(feedback.passes):
                for output, tensor_index, grad in backward_pass:
                    tensor = output.tensors[tensor_index]
                    outputs[pass_index].append(tensor)
                    grads[pass_index].append(grad.to(tensor.device) * factor)
        earlier_grads = self._copy_grads()
        try:
            for pass_index, tensors in outputs.items():
                torch.autograd.backward(tensors, grads[pass_index], retain_graph=True)
        except Exception:
            self._set_grads(earlier_grads)
            raise

    def _drop_failing(self, feedbacks: list[Feedback], joint_error: Exception) -> list[Feedback]:
        """Records which sites have caused ``joint_error``, and returns the feedback that is still usable."""
        usable_feedbacks = []
        has_cause = False
        for feedback in feedbacks:
            if self._probe(feedback, replays=False) is None:
                usable_feedbacks.append(feedback)
                continue
            error = self._probe(feedback, replays=True)  # its graph may contain the rows of another site
            if error is not None:
                self._failures.record(feedback.site, "backward pass", error)
                has_cause = True
        if len(usable_feedbacks) == len(feedbacks):  # no site is at fault
            raise joint_error
        if not has_cause:
            LOG.warning(f"dance.gan: the generator steps without some feedback, after {joint_error!r:.200}")
            self._forward.stop_joining()
        return usable_feedbacks

    def _probe(self, feedback: Feedback, *, replays: bool) -> Exception | None:
        """Returns the error of one site's backward passes, if any; with ``replays`` in new graphs."""
        earlier_grads = self._copy_grads()
        try:
            for backward_pass in feedback.passes:
                for output, tensor_index, grad in backward_pass:
                    tensors = self._forward.replay(output.call).tensors if replays else output.tensors
                    tensor = tensors[tensor_index]
                    torch.autograd.backward(tensor, grad.to(tensor.device), retain_graph=True)
        except Exception as error:
            return error
        finally:
            self._set_grads(earlier_grads)
        return None

    def _copy_grads(self) -> list[Tensor | None]:
        return [None if parameter.grad is None else parameter.grad.clone() for parameter in self._parameters]

    def _set_grads(self, grads: list[Tensor | None]) -> None:
        for parameter, grad in zip(self._parameters, grads, strict=True):
            parameter.grad = grad

    def _unscale(self, inverse_scale: float) -> bool:
        """Removes the loss scale, and returns whether the gradients are finite. If not, it discards them."""
        grads = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        if inverse_scale != 1.0:
            for grad in grads:
                grad.mul_(inverse_scale)
        if _are_finite(grads):
            return True
        for parameter in self._parameters:
            parameter.grad = None
        if inverse_scale == 1.0:  # with a GradScaler, overflows are expected
            LOG.warning("dance.gan: the generator's gradients have NaN or infinity; it skips this step")
        return False


def _select_finite(feedbacks: list[Feedback]) -> list[Feedback]:
    if _are_finite([grad for feedback in feedbacks for grad in feedback.list_grads()]):
        return feedbacks
    return [feedback for feedback in feedbacks if _are_finite(feedback.list_grads())]


def _are_finite(tensors: list[Tensor]) -> bool:
    return are_finite(tensor for tensor in tensors if tensor.is_floating_point())
