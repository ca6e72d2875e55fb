"""The gradients of the generator as a site sees them.

A backward pass at a site ends at the generator's outputs, and the G-Node continues it from the feedback.
Feedback collects here, so that ``zero_grad`` can still discard it. It is queued as a request only when the
script steps the optimizer, or reads or changes the gradients.

Parameters are named by their index in ``generator.parameters()``. ``ask(answer_type, request)`` sends all
queued requests and then this one, and returns its answer in a list.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from itertools import chain
from typing import NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from dance.distributed.devices.pcie import are_finite
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.stub.updates import UpdateQueue
from dance.gan.attached.base.modes import read_hyperparameters
from dance.gan.attached.base.role import LOG
from dance.gan.common import trees


@dataclass(eq=False)
class RemoteGraph:
    """The autograd graph of a call, which the G-Node keeps for as long as this object lives."""

    call_number: int
    trainable_parameters: list[int]
    steps: int  # of the generator's optimizer, when the call was made


class _Output(NamedTuple):
    """One of the tensors that a call has returned."""

    graph: RemoteGraph
    tensor_index: int


class _FeedbackState(Enum):
    """Whether the feedback of this step has left, and if so with the inverse scale of a GradScaler."""

    UNSENT = auto()
    SENT = auto()
    SENT_AND_UNSCALED = auto()


class RemoteGradients:
    """Turns a script's use of the gradients, which `stand_ins` passes on, into requests."""

    def __init__(self, parameters: list[nn.Parameter], optimizer: Optimizer, requests: UpdateQueue) -> None:
        self.steps = 0
        """The number of steps of ``optimizer``."""
        self.num_lost = 0
        """How often feedback was left out, because it was not finite."""
        self._optimizer = optimizer
        self._requests = requests
        optimized = {parameter for group in optimizer.param_groups for parameter in group["params"]}
        self._optimized_parameters = {index for index, each in enumerate(parameters) if each in optimized}
        self._parameters_with_grad: set[int] = set()
        self._zeroed_parameters: set[int] = set()
        self._pending_passes: list[dict[_Output, Tensor]] = []  # the unsent feedback of each backward pass
        self._pending_operations: list[protocol.GradOperation] = []
        self._pass_has_ended = True
        self._must_zero_grad = False
        self._is_finite = True
        self._feedback_state = _FeedbackState.UNSENT
        self._cached_norms: dict[float, list[float]] = {}  # of all parameters, by the order of the norm

    def end_backward_pass(self) -> None:
        """Lets the next feedback begin a new backward pass. Every call of the generator does this."""
        self._pass_has_ended = True

    def add_feedback(
        self, graph: RemoteGraph, tensor_index: int, grad: Tensor, parameters: list[int]
    ) -> None:
        """Keeps the gradient that autograd has computed at an output tensor of a call, for ``parameters``."""
        output = _Output(graph, tensor_index)
        passes = self._pending_passes
        # A backward pass reaches each output once, so a second gradient belongs to another pass.
        if self._pass_has_ended or not passes or output in passes[-1]:
            passes.append({})
        passes[-1][output] = grad.clone()
        self._pass_has_ended = False
        self._parameters_with_grad.update(parameters)

    def is_accumulating(self) -> bool:
        """Returns whether some feedback waits for the next step of the optimizer."""
        return any(output.graph.steps == self.steps for output in chain.from_iterable(self._pending_passes))

    def copy_leftover(self) -> protocol.Leftover | None:
        """Returns all that the gradients consist of; None if a part of that has been sent."""
        if not self._must_zero_grad and (self.steps or self._feedback_state is not _FeedbackState.UNSENT):
            return None
        self._must_zero_grad = True  # the same feedback comes again if the next epoch continues this update
        output_ids, feedback = _list_passes(self._pending_passes)
        parameters_with_grad = sorted(self._parameters_with_grad)
        return protocol.Leftover(
            output_ids, True, 1.0, parameters_with_grad, feedback, sorted(self._zeroed_parameters)
        )

    def step(self) -> None:
        """Queues all that is pending, and then a step of the optimizer with its current hyperparameters."""
        self._flush()
        # A scheduler changes a rate that is a tensor in place, while the step waits in the queue.
        param_groups = trees.map_tensors(Tensor.clone, read_hyperparameters(self._optimizer))
        request = protocol.Step(param_groups, self.steps, sorted(self._parameters_with_grad))
        self.steps += 1
        self._feedback_state = _FeedbackState.UNSENT
        self._requests.enqueue_step(request)

    def exists(self, index: int) -> bool:
        """Returns whether the parameter has received a gradient since it was last cleared."""
        return index in self._parameters_with_grad

    def zero(self, index: int) -> None:
        """Discards a parameter's gradient, of which zeros remain."""
        self.clear(index)
        self._zeroed_parameters.add(index)

    def clear(self, index: int) -> None:
        """Discards a parameter's gradient. Once the optimizer has none left, all that is pending goes too."""
        self._parameters_with_grad.discard(index)
        self._zeroed_parameters.discard(index)
        if self._parameters_with_grad.isdisjoint(self._optimized_parameters):
            self._pending_passes = []
            self._pending_operations = []
            self._cached_norms = {}
            self._must_zero_grad = True
            self._feedback_state = _FeedbackState.UNSENT

    def compute_norm(self, index: int, order: float) -> float:
        """Returns the norm of a parameter's gradient. One round trip fetches the norms of all parameters."""
        if self._pending_passes or self._pending_operations or order not in self._cached_norms:
            self._flush()
            [norms] = self._requests.ask(list, protocol.Norms(order))
            self._cached_norms = {order: norms}
        return self._cached_norms[order][index]

    def change(self, index: int, method: str, arguments: list[float | None]) -> None:
        """Records an in-place ``method``, such as "mul_", for the G-Node to call on one gradient."""
        if self._pending_passes:  # the operation must come after the feedback so far
            self._flush()
        self._pending_operations.append((index, method, arguments))

    def unscale(self, factor: float) -> bool:
        """Sends the feedback with a GradScaler's inverse scale, and returns whether the gradients are finite.

        The scaler calls this once per device and dtype. Later calls in a step only repeat the result.
        """
        if self._pending_passes and self._feedback_state is _FeedbackState.UNSENT:
            request = self._take_feedback(factor)
            is_finite_at_g_node = self._requests.enqueue_scaled(request)
            self._is_finite = self._is_finite and is_finite_at_g_node
            self._feedback_state = _FeedbackState.SENT_AND_UNSCALED
        elif self._feedback_state is not _FeedbackState.SENT_AND_UNSCALED:
            raise RuntimeError("attach: call scaler.unscale_(g_optimizer) before you clip or read gradients")
        return self._is_finite

    def _flush(self) -> None:
        """Queues the pending operations, and then the feedback that has collected after them."""
        if self._pending_operations:
            self._requests.enqueue(protocol.Change(self._pending_operations))
            self._pending_operations = []
        if self._pending_passes or self._must_zero_grad:
            self._requests.enqueue(self._take_feedback())

    def _take_feedback(self, inverse_scale: float = 1.0) -> protocol.Gradients:
        """Moves the pending feedback into a request. If any of it is not finite, the request gets none."""
        passes = self._pending_passes
        self._pending_passes = []
        self._cached_norms = {}
        if any(output.graph.steps < self.steps for output in chain(*passes)):
            raise RuntimeError(
                "attach: these gradients are of samples from before the generator's last step; call the "
                "generator again after each step"
            )
        output_ids, feedback = _list_passes(passes)

        has_scaler = inverse_scale != 1.0
        self._is_finite = are_finite(chain.from_iterable(feedback))
        if not self._is_finite:
            self.num_lost += 1
            output_ids = []
            feedback = []
            if not has_scaler:  # a GradScaler provokes overflows on purpose
                LOG.warning(
                    "dance.gan: this site's feedback has NaN or infinity; the G-Node steps without it"
                )

        parameters_with_grad = sorted(self._parameters_with_grad)
        request = protocol.Gradients(
            output_ids, self._must_zero_grad, inverse_scale, parameters_with_grad, feedback
        )
        self._must_zero_grad = False
        self._feedback_state = _FeedbackState.SENT_AND_UNSCALED if has_scaler else _FeedbackState.SENT
        return request


def _list_passes(
    passes: list[dict[_Output, Tensor]],
) -> tuple[list[list[protocol.OutputId]], list[list[Tensor]]]:
    output_ids = [[(output.graph.call_number, output.tensor_index) for output in grads] for grads in passes]
    return output_ids, [list(grads.values()) for grads in passes]
