"""The generator as a site sees it: calls and steps become requests to the G-Node.

Only a call waits for an answer. The gradients at its samples collect here, so that `zero_grad` can discard
them, and leave together with the step and the next call. A step therefore costs one round trip.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from types import MethodType
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.distributed.pcie import are_finite
from dance.gan.attached import stand_ins, trees
from dance.gan.attached.modes import CallModes, Modes, read_hyperparameters
from dance.gan.attached.protocol import Call, CallResult, Change, Gradients, Inputs, Norms, Request, Step
from dance.gan.attached.role import LOG, OTHER_LAYOUT, random_state, set_random_state
from dance.gan.attached.sectors import Sectors

_T = TypeVar("_T")


class Requests(Protocol):
    """The queue of a site's requests to the G-Node."""

    @property
    def is_exact(self) -> bool:
        """Whether results must equal those of the plain script: one site, and no compression."""

    def tell(self, request: Request) -> None:
        """Queues a request."""

    def step(self, request: Step) -> None:
        """Queues a step, and sends the queue if rank 0 waits for it."""

    def ask(self, answer_type: type[_T], *requests: Request) -> list[_T]:
        """Sends the queue and ``requests``, and returns the answers to the latter."""


@dataclass(eq=False)
class _Graph:
    """The autograd graph of a call, which the G-Node keeps for as long as this object lives."""

    call_number: int
    trainable_parameters: list[int]
    steps: int  # of the generator, when the call was made


@dataclass(frozen=True)
class _Reply:
    graph: _Graph
    result: CallResult


@dataclass(frozen=True)
class _NoiseSpec:
    """With ``noise_only``, calls that agree in these are interchangeable."""

    shape: torch.Size
    dtype: torch.dtype
    modes: CallModes


class _Sample(torch.autograd.Function):
    """Ties an output to the stand-ins of the weights, and to everything else that it may depend on."""

    @staticmethod
    def forward(
        ctx: Any, collect: Callable[[Tensor], None], inputs_need_grad: bool, output: Tensor, *_: Tensor
    ) -> Tensor:
        ctx.collect = collect
        ctx.inputs_need_grad = inputs_need_grad
        ctx.set_materialize_grads(False)
        return output.clone()

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[None, ...]:
        if grad is not None:
            if ctx.inputs_need_grad:
                raise RuntimeError(
                    "attach: the generator is at the G-Node, so a site cannot compute gradients for its "
                    f"inputs; detach the inputs if they need none, or {OTHER_LAYOUT}"
                )
            if torch.is_grad_enabled():
                raise RuntimeError(
                    "attach: the generator is at the G-Node, so a site cannot compute a penalty on its "
                    f"derivatives; {OTHER_LAYOUT}"
                )
            ctx.collect(grad)
        return (None,) * len(ctx.needs_input_grad)


class RemoteGenerator:
    """Turns ``generator`` and its ``optimizer`` into stubs. It implements `stand_ins.Gradients`."""

    def __init__(
        self,
        generator: nn.Module,
        optimizer: Optimizer,
        requests: Requests,
        sectors: Sectors,
        noise_only: bool,
    ) -> None:
        self._requests = requests
        self._optimizer = optimizer
        self._modes = Modes(generator)
        self._parameters = list(generator.parameters())
        self._optimized_parameters = _find_optimized(self._parameters, optimizer)
        self._call_numbers = count()
        self._graphs: WeakValueDictionary[int, _Graph] = WeakValueDictionary()
        self.device = self._parameters[0].device
        self.steps = 0

        self._passes: list[dict[tuple[_Graph, int], Tensor]] = []  # unsent feedback, by backward pass
        self._pass_has_ended = True
        self._must_zero_grad = False
        self._is_finite = True
        self._is_unscaled: bool | None = None  # of this step's feedback; None while it is unsent
        self._parameters_with_grad: set[int] = set()
        self._norms: dict[float, list[float]] = {}  # by their order
        self._changes: list[tuple[int, str, list[float | None]]] = []

        self._noise_only = noise_only
        self._sectors = sectors
        self._batch_specs: list[_NoiseSpec] = []  # of the calls in this batch
        self._last_batch_specs: list[_NoiseSpec] = []
        self._prefetched: list[tuple[_NoiseSpec, _Reply]] = []

        self._take_over(generator)

    def _take_over(self, generator: nn.Module) -> None:
        named_tensors = [*generator.named_parameters(), *generator.named_buffers()]
        for index, (name, tensor) in enumerate(named_tensors):
            stand_ins.convert(tensor, self, index, name)
        generator.forward = torch.compiler.disable(self._forward)  # type: ignore[no-untyped-call]
        generator.register_state_dict_pre_hook(  # type: ignore[no-untyped-call]
            lambda *_: stand_ins.refuse("the generator's state_dict")
        )
        self._optimizer.state.clear()
        self._optimizer.register_state_dict_pre_hook(lambda _: stand_ins.refuse("the state of its optimizer"))
        vars(self._optimizer).update(self._make_optimizer_stubs())

    def _make_optimizer_stubs(self) -> dict[str, object]:
        """Returns the attributes that turn the optimizer's steps into requests."""

        def step(optimizer: Optimizer, closure: Callable[[], float] | None = None) -> None:
            if closure is not None:
                raise RuntimeError(
                    f"attach: the G-Node cannot call a closure of the step, which Lightning passes; "
                    f"{OTHER_LAYOUT}, or use dance.integrations.attach(trainer, every=10)"
                )
            vars(optimizer)["_opt_called"] = True
            self._step()

        # Schedulers look for these marks, and GradScaler would leave the unscaling to a fused optimizer.
        vars(step)["_wrapped_by_lr_sched"] = True
        return {"step": MethodType(step, self._optimizer), "_step_supports_amp_scaling": False}

    def get_live_calls(self) -> set[int]:
        return set(self._graphs)

    def start_batch(self) -> None:
        self._last_batch_specs = self._batch_specs
        self._batch_specs = []
        self._prefetched = []

    def end_loop(self) -> None:
        self._last_batch_specs = []
        self._batch_specs = []
        self._prefetched = []

    def _read_modes(self) -> CallModes:
        return self._modes.read()

    def _forward(self, *args: object, **kwargs: object) -> object:
        self._pass_has_ended = True
        inputs = (list(args), kwargs)
        try:
            _, input_tensors = trees.split(inputs)
        except ValueError as error:
            raise RuntimeError(
                f"attach: the generator got {error}, which cannot travel to the G-Node; pass tensors, "
                f"numbers and strings in lists, tuples, dicts or dataclasses, or {OTHER_LAYOUT}"
            ) from None
        modes = self._read_modes()
        if self._noise_only and not self._requests.is_exact:
            reply = self._fetch_from_noise(modes, inputs)
        else:
            [reply] = self._fetch([(modes, inputs)])
        differentiable_inputs = []
        if modes.is_grad_enabled:
            differentiable_inputs = [tensor for tensor in input_tensors if tensor.requires_grad]
        return self._connect_to_autograd(reply, differentiable_inputs)

    def _connect_to_autograd(self, reply: _Reply, differentiable_inputs: list[Tensor]) -> object:
        """Returns the output of a call, with tensors whose gradients become feedback."""
        structure, outputs = trees.split(reply.result.output)
        inputs_need_grad = bool(differentiable_inputs)
        parameters = [self._parameters[index] for index in reply.graph.trainable_parameters]
        upstream = [*differentiable_inputs, *parameters]
        # Larger outputs may depend on smaller ones, as an image does on its latent code.
        for index in sorted(range(len(outputs)), key=lambda index: outputs[index].numel()):
            output = outputs[index]
            if index in reply.result.differentiable or (inputs_need_grad and output.is_floating_point()):
                collect = partial(self._collect_feedback, reply.graph, index)
                outputs[index] = _Sample.apply(collect, inputs_need_grad, output, *upstream)  # type: ignore[no-untyped-call]
                upstream.append(outputs[index])
        return trees.join(structure, outputs)

    def _fetch_from_noise(self, modes: CallModes, inputs: Inputs) -> _Reply:
        """The first call of a batch also fetches the later calls that the last batch made, from new noise."""
        noise = _get_noise(inputs)
        spec = _NoiseSpec(noise.shape, noise.dtype, modes)
        self._batch_specs.append(spec)
        if self._prefetched:
            next_spec, reply = self._prefetched[0]
            if next_spec == spec:
                del self._prefetched[0]
                return reply
        calls = [(modes, inputs)]
        later_specs = self._last_batch_specs[1:] if len(self._batch_specs) == 1 else []
        for later_spec in later_specs:
            later_noise = self._draw_noise(later_spec, noise.device)
            calls.append((later_spec.modes, ([later_noise], {})))
        reply, *later_replies = self._fetch(calls)
        self._prefetched.extend(zip(later_specs, later_replies, strict=True))
        return reply

    def _draw_noise(self, spec: _NoiseSpec, device: torch.device) -> Tensor:
        if self._sectors.is_used:
            return self._sectors.randn(*spec.shape, dtype=spec.dtype, device=device)
        return torch.randn(spec.shape, dtype=spec.dtype, device=device)

    def _fetch(self, calls: list[tuple[CallModes, Inputs]]) -> list[_Reply]:
        """Runs ``calls`` at the G-Node, in one round trip."""
        # The random state travels there and back, so that dropout draws what it would in the plain script.
        state = random_state(self.device) if self._requests.is_exact else None
        graphs = []
        requests = []
        for modes, inputs in calls:
            number = next(self._call_numbers)
            trainable = [index for index, requires_grad in enumerate(modes.requires_grad) if requires_grad]
            graph = _Graph(number, trainable, self.steps)
            self._graphs[number] = graph
            graphs.append(graph)
            requests.append(Call(number, modes, state, inputs))
        results = self._requests.ask(CallResult, *requests)
        if results[0].random_state is not None:
            set_random_state(results[0].random_state, self.device)
        return [_Reply(graph, result) for graph, result in zip(graphs, results, strict=True)]

    def _collect_feedback(self, graph: _Graph, index: int, grad: Tensor) -> None:
        if self._pass_has_ended or not self._passes or (graph, index) in self._passes[-1]:
            self._passes.append({})
        self._passes[-1][graph, index] = grad.clone()
        self._pass_has_ended = False
        self._parameters_with_grad.update(graph.trainable_parameters)

    def _take_feedback(self, inverse_scale: float = 1.0) -> Gradients:
        """Returns the request that turns the unsent feedback into gradients of the weights."""
        passes = self._passes
        self._passes = []
        self._norms = {}
        outputs = []
        feedback = []
        for backward_pass in passes:
            if any(graph.steps < self.steps for graph, _ in backward_pass):
                raise RuntimeError(
                    "attach: these gradients are of samples from before the generator's last step"
                )
            outputs.append([(graph.call_number, index) for graph, index in backward_pass])
            feedback.append(list(backward_pass.values()))
        self._is_finite = are_finite(grad for grads in feedback for grad in grads)
        if not self._is_finite:
            outputs = []
            feedback = []
            if inverse_scale == 1.0:  # GradScaler provokes overflows
                LOG.warning(
                    "dance.gan: this site's feedback has NaN or infinity; the G-Node steps without it"
                )
        parameters_with_grad = sorted(self._parameters_with_grad)
        request = Gradients(outputs, self._must_zero_grad, inverse_scale, parameters_with_grad, feedback)
        self._must_zero_grad = False
        self._is_unscaled = inverse_scale != 1.0
        return request

    def _flush(self) -> None:
        """Queues the changes to the gradients so far, and the feedback that has collected since."""
        if self._changes:
            self._requests.tell(Change(self._changes))
            self._changes = []
        if self._passes or self._must_zero_grad:
            self._requests.tell(self._take_feedback())

    def _step(self) -> None:
        self._flush()
        param_groups = read_hyperparameters(self._optimizer)
        self._requests.step(Step(param_groups, self.steps, sorted(self._parameters_with_grad)))
        self.steps += 1
        self._prefetched = []
        self._is_unscaled = None

    def exists(self, index: int) -> bool:
        return index in self._parameters_with_grad

    def clear(self, index: int) -> None:
        self._parameters_with_grad.discard(index)
        if self._parameters_with_grad.isdisjoint(self._optimized_parameters):
            self._passes = []
            self._changes = []
            self._norms = {}
            self._must_zero_grad = True
            self._is_unscaled = None

    def norm(self, index: int, order: float) -> float:
        if self._passes or self._changes or order not in self._norms:
            self._flush()
            [norms] = self._requests.ask(list[float], Norms(order))
            self._norms = {order: norms}
        return self._norms[order][index]

    def change(self, index: int, name: str, values: list[float | None]) -> None:
        if self._passes:
            self._flush()
        self._changes.append((index, name, values))

    def unscale(self, factor: float) -> bool:
        if self._passes and self._is_unscaled is None:
            request = self._take_feedback(factor)
            [is_finite_at_g_node] = self._requests.ask(bool, request)
            self._is_finite = self._is_finite and is_finite_at_g_node
            self._is_unscaled = True
        elif not self._is_unscaled:
            raise RuntimeError("attach: call scaler.unscale_(g_optimizer) before you clip or read gradients")
        return self._is_finite


def _find_optimized(parameters: list[nn.Parameter], optimizer: Optimizer) -> set[int]:
    """Returns the indices of the ``parameters`` that ``optimizer`` steps."""
    optimized_ids = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    return {index for index, parameter in enumerate(parameters) if id(parameter) in optimized_ids}


def _get_noise(inputs: Inputs) -> Tensor:
    args, kwargs = inputs
    if kwargs or len(args) != 1 or not isinstance(args[0], Tensor) or not args[0].is_floating_point():
        raise RuntimeError("attach: the generator takes more than noise; leave out noise_only=True")
    return args[0]
