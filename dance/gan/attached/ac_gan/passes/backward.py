"""The backward passes of the generator at the G-Node, which take the weighted mean of the sites' feedback."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from dance.distributed.devices.pcie import are_finite
from dance.errors import PeerError
from dance.gan.attached.ac_gan.failures import Failures
from dance.gan.attached.ac_gan.passes.forward import CallTree, ForwardPasses
from dance.gan.attached.ac_gan.passes.graphs import Graph, OutputPlace
from dance.gan.attached.ac_gan.protocol import Call, Gradients
from dance.gan.attached.base.role import LOG


class OutputGrad(NamedTuple):
    """A site's gradient at one tensor of an output."""

    call: Call
    place: OutputPlace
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


class _Seed(NamedTuple):
    """A gradient from which a backward pass starts, and its share in the mean."""

    pass_index: int
    output_grad: OutputGrad
    factor: float


class BackwardPasses:
    """Keeps the graph of each call until its feedback arrives, and turns that into gradients.

    The feedback of a late site also counts for the steps that it has missed, up to ``max_missed_steps``.
    """

    def __init__(self, forward: ForwardPasses, failures: Failures, max_missed_steps: int) -> None:
        self.outputs: dict[int, dict[int, CallTree]] = defaultdict(dict)
        """By site and call, without their tensors."""
        self._parameters = forward.parts.parameters
        self._forward = forward
        self._failures = failures
        self._max_missed_steps = max_missed_steps
        self._missed_steps = Counter[int]()
        self._pending_feedback: list[Feedback] = []

    def add(self, site: int, request: Gradients) -> None:
        """Pairs a site's gradients with its outputs, and keeps them for the next `run`."""
        passes = []
        for output_ids, grads in zip(request.outputs, request.feedback, strict=True):
            backward_pass = []
            for (number, index), grad in zip(output_ids, grads, strict=True):
                output = self.outputs[site].get(number)
                if output is None:  # the graph was freed when a rank was lost or joined
                    continue
                place = output.place
                if place is None or not 0 <= index < len(place.shapes) or grad.shape != place.shapes[index]:
                    raise PeerError(f"node {site} sent an invalid message: its feedback fits no output")
                backward_pass.append(OutputGrad(output.call, place, index, grad))
            if backward_pass:
                passes.append(backward_pass)
        if passes:
            self._pending_feedback.append(Feedback(site, passes, request.inverse_scale))

    def run(self, site_weights: Mapping[int, float], late_sites: Collection[int]) -> bool:
        """Backpropagates all feedback since the last call, and returns whether the gradients are finite."""
        feedbacks = _select_finite(self._pending_feedback)
        self._pending_feedback = []
        # The sites' GradScalers may differ, so all gradients are brought to the smallest loss scale.
        inverse_scale = max((feedback.inverse_scale for feedback in feedbacks), default=1.0)
        may_repeat = True  # a failure may have been that of the graphs, which are computed anew after it
        while feedbacks:
            shares = self._compute_shares(feedbacks, site_weights, late_sites)
            try:
                self._accumulate(feedbacks, shares, inverse_scale)
            except Exception as error:
                if self._forward.retains and "donated buffers" in str(error):  # of torch.compile
                    self._forward.retains = self._forward.may_retain = False  # more feedback repeats the pass
                    continue
                usable_feedbacks = self._drop_failing(feedbacks, error)
                if len(usable_feedbacks) == len(feedbacks) and not may_repeat:
                    raise
                may_repeat = False
                feedbacks = usable_feedbacks
            else:
                for site in {*shares, *late_sites}:
                    missed_steps = 0 if site in shares else self._missed_steps[site] + 1
                    self._missed_steps[site] = min(missed_steps, self._max_missed_steps)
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

    def _accumulate(
        self, feedbacks: list[Feedback], shares: Mapping[int, float], inverse_scale: float
    ) -> None:
        """Runs one version's graphs at a time. After an error the gradients are as before."""
        seeds: dict[Hashable, list[_Seed]] = defaultdict(list)
        for feedback in feedbacks:
            factor = shares[feedback.site] * (feedback.inverse_scale / inverse_scale)
            for pass_index, backward_pass in enumerate(feedback.passes):
                for output_grad in backward_pass:
                    graph = output_grad.place.graph
                    seeds[graph.make_backward_key()].append(_Seed(pass_index, output_grad, factor))
        earlier_grads = self._copy_grads()
        hooks = DeferredHooks(self._parameters if len(seeds) > 1 else ())
        try:
            for graph_seeds in sorted(seeds.values(), key=_find_first_pass):
                hooks.release(before=_find_first_pass(graph_seeds))
                _backpropagate(graph_seeds, hooks, may_continue=self._forward.retains)
            hooks.release()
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
        if not has_cause and len(usable_feedbacks) < len(feedbacks):
            LOG.warning(f"dance.gan: the generator steps without some feedback, after {joint_error!r:.200}")
            self._forward.joining.record_failure(joint_error)
        return usable_feedbacks

    def _probe(self, feedback: Feedback, *, replays: bool) -> Exception | None:
        """Returns the error of one site's backward passes, if any; with ``replays`` in graphs of its own."""
        earlier_grads = self._copy_grads()
        try:
            if not replays:
                self._accumulate([feedback], {feedback.site: 1.0}, feedback.inverse_scale)
                return None
            for backward_pass in feedback.passes:
                for call, _, tensor_index, grad in backward_pass:
                    tensor = self._forward.replay(call).tensors[tensor_index]
                    torch.autograd.backward(tensor, grad.to(tensor.device))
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
        if are_finite(grads):
            return True
        for parameter in self._parameters:
            parameter.grad = None
        if inverse_scale == 1.0:  # with a GradScaler, overflows are expected
            LOG.warning("dance.gan: the generator's gradients have NaN or infinity; it skips this step")
        return False


def _find_first_pass(seeds: list[_Seed]) -> int:
    return min(seed.pass_index for seed in seeds)


def _backpropagate(seeds: list[_Seed], hooks: DeferredHooks, *, may_continue: bool) -> None:
    """Runs the n-th passes of all sites as one. The last frees a graph, unless that ``may_continue``."""
    last_passes: dict[Graph, int] = defaultdict(int)
    for pass_index, (_, place, _, _), _ in seeds:
        last_passes[place.graph] = max(last_passes[place.graph], pass_index)
    with ExitStack() as stack:
        outputs = {graph: stack.enter_context(graph.open(retains=may_continue)) for graph in last_passes}
        for index in sorted({seed.pass_index for seed in seeds}):
            tensors = []
            grads = []
            factors = []
            retains = may_continue
            for pass_index, (_, place, tensor_index, grad), factor in seeds:
                if pass_index == index:
                    tensors.append(outputs[place.graph][place.position][tensor_index])
                    grads.append(grad.to(tensors[-1].device))
                    factors.append(factor)
                    retains = retains or last_passes[place.graph] > index
            with hooks.collect(index):
                torch.autograd.backward(tensors, torch._foreach_mul(grads, factors), retain_graph=retains)


def _select_finite(feedbacks: list[Feedback]) -> list[Feedback]:
    if are_finite([grad for feedback in feedbacks for grad in feedback.list_grads()]):
        return feedbacks
    return [feedback for feedback in feedbacks if are_finite(feedback.list_grads())]


class DeferredHooks:
    """Sums the gradients of hooked parameters aside, for each backward pass of the script."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        self._parameters = [parameter for parameter in parameters if _list_hook_tables(parameter)]
        self._sums: dict[int, dict[Tensor, Tensor]] = {}

    @contextmanager
    def collect(self, pass_index: int) -> Iterator[None]:
        """Adds the gradients of a block to the sums of that pass, and runs no hook."""
        sums = self._sums.setdefault(pass_index, {})
        with ExitStack() as stack:
            for parameter in self._parameters:
                stack.callback(setattr, parameter, "grad", parameter.grad)
                parameter.grad = sums.get(parameter)
                for hooks in _list_hook_tables(parameter):
                    stack.callback(hooks.update, hooks.copy())
                    hooks.clear()
            yield
            for parameter in self._parameters:
                if parameter.grad is not None:
                    sums[parameter] = parameter.grad

    def release(self, before: float = math.inf) -> None:
        """Moves the sums of the passes ``before`` that index through the hooks, and into the gradients."""
        for pass_index in sorted(index for index in self._sums if index < before):
            sums = self._sums.pop(pass_index)
            parameters = [parameter for parameter in sums if parameter.requires_grad]
            if parameters:
                torch.autograd.backward(parameters, [sums[parameter] for parameter in parameters])


def _list_hook_tables(parameter: Tensor) -> list[dict[int, Callable[[Tensor], Tensor | None]]]:
    return [hooks for hooks in (parameter._backward_hooks, parameter._post_accumulate_grad_hooks) if hooks]
