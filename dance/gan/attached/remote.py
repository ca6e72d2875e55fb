"""The generator as a site sees it: calls and steps become requests to the G-Node.

Only a call waits for an answer. The gradients at its samples collect here, so that `zero_grad` can discard
them, and leave together with the step and the next call. A step therefore costs one round trip.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from types import MethodType
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.gan.attached import stand_ins, trees
from dance.gan.attached.modes import Modes, hyperparameters
from dance.gan.attached.role import LOG, OTHER_LAYOUT, random_state, set_random_state


class Requests(Protocol):
    """The queue of a site's requests to the G-Node."""

    @property
    def is_exact(self) -> bool:
        """Whether results must equal those of the plain script: one site, and no compression."""

    def tell(self, name: str, facts: Any, values: Any = None) -> None:
        """Queues a request; the tensors in ``values`` may be compressed."""

    def ask(self, *requests: tuple[str, Any, Any]) -> list[Any]:
        """Sends the queue and ``requests``, and returns the answers to the latter."""


@dataclass(eq=False)
class _Call:
    """A call whose graph the G-Node keeps for as long as this object lives."""

    number: int
    trainable: set[int]
    steps: int  # of the generator, when it was made


class _Sample(torch.autograd.Function):
    """Ties an output to the stand-ins of the weights, and to everything else that it may depend on."""

    @staticmethod
    def forward(
        ctx: Any, collect: Callable[[Tensor], None], inputs: int, value: Tensor, *_: Tensor
    ) -> Tensor:
        ctx.collect, ctx.inputs = collect, inputs
        ctx.set_materialize_grads(False)
        return value.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor | None) -> tuple[None, ...]:
        if gradient is not None:
            if torch.is_grad_enabled() or ctx.inputs:
                what = "gradients for its inputs" if ctx.inputs else "a penalty on its derivatives"
                advice = "detach the inputs if they need none, or " if ctx.inputs else ""
                raise RuntimeError(
                    f"attach: the generator is at the G-Node, so a site cannot compute {what}; {advice}"
                    + OTHER_LAYOUT
                )
            ctx.collect(gradient)
        return (None,) * len(ctx.needs_input_grad)


class RemoteGenerator:
    """Turns ``generator`` and its ``optimizer`` into stubs. It implements `stand_ins.Gradients`."""

    def __init__(
        self, generator: nn.Module, optimizer: Optimizer, requests: Requests, noise_only: bool
    ) -> None:
        self._requests, self._optimizer, self._noise_only = requests, optimizer, noise_only
        self._modes, self._parameters = Modes(generator), [*generator.parameters()]
        self.device = self._parameters[0].device
        stepped = {id(each) for group in optimizer.param_groups for each in group["params"]}
        self._stepped = {k for k, each in enumerate(self._parameters) if id(each) in stepped}
        self._numbers, self.steps = count(), 0
        self._calls: WeakValueDictionary[int, _Call] = WeakValueDictionary()
        self._passes: list[dict[tuple[_Call, int], Tensor]] = []  # unsent feedback, by backward pass
        self._pass_has_ended, self._zeroed, self._is_finite = True, False, True
        self._unscaled: bool | None = None  # whether the feedback of this step was unscaled; None if unsent
        self._filled: set[int] = set()  # the parameters that have a gradient
        self._norms: dict[float, list[float]] = {}
        self._changes: list[Any] = []
        self._made: list[Any] = []  # the noise shapes and modes of the calls in this batch, and in the last
        self._expected: list[Any] = []
        self._ahead: list[tuple[Any, _Call, Any]] = []
        for index, (name, each) in enumerate([*generator.named_parameters(), *generator.named_buffers()]):
            stand_ins.convert(each, self, index, name)
        untyped: Any = generator
        untyped.forward = torch.compiler.disable(self._forward)  # type: ignore[no-untyped-call]
        untyped.register_state_dict_pre_hook(lambda *_: stand_ins.refuse("the generator's state_dict"))
        optimizer.state.clear()
        optimizer.register_state_dict_pre_hook(lambda _: stand_ins.refuse("the state of its optimizer"))
        self._replace_step(optimizer)

    def _replace_step(self, optimizer: Optimizer) -> None:
        def step(_: Optimizer, closure: Any = None) -> None:
            if closure is not None:
                raise RuntimeError(f"attach: the G-Node cannot call a closure of the step; {OTHER_LAYOUT}")
            vars(optimizer)["_opt_called"] = True
            self._step()

        # Schedulers look for these marks, and GradScaler would leave the unscaling to a fused optimizer.
        vars(step)["_wrapped_by_lr_sched"] = True
        vars(optimizer).update(step=MethodType(step, optimizer), _step_supports_amp_scaling=False)

    def live_calls(self) -> list[int]:
        return [*self._calls]

    def next_batch(self) -> None:
        self._expected, self._made, self._ahead = self._made, [], []

    def _forward(self, *args: Any, **kwargs: Any) -> Any:
        self._pass_has_ended = True
        try:
            inputs = trees.split((args, kwargs))[1]
        except ValueError as error:
            raise RuntimeError(
                f"attach: the generator got {error}, which cannot travel to the G-Node; pass tensors, "
                f"numbers and strings in lists, tuples, dicts or dataclasses, or {OTHER_LAYOUT}"
            ) from None
        modes = self._modes.read()
        call, result = self._fetched(args, kwargs, modes)
        structure, outputs = trees.split(result["output"])
        sources = [each for each in inputs if each.requires_grad] if modes["grad"] else []
        upstream = [*sources, *(self._parameters[k] for k in sorted(call.trainable))]
        # Larger outputs may depend on smaller ones, as an image does on its latent code.
        for index in sorted(range(len(outputs)), key=lambda k: outputs[k].numel()):
            if index in result["differentiable"] or (sources and outputs[index].is_floating_point()):
                collect = lambda gradient, index=index: self._collect(call, index, gradient)  # noqa: E731
                outputs[index] = _Sample.apply(collect, len(sources), outputs[index], *upstream)  # type: ignore[no-untyped-call]
                upstream.append(outputs[index])
        return trees.join(structure, outputs)

    def _fetched(self, args: Any, kwargs: Any, modes: dict[str, Any]) -> tuple[_Call, Any]:
        """Returns the answer to a call. With ``noise_only`` a batch's first call fetches its later ones."""
        wanted = [(modes, args, kwargs)]
        if self._noise_only and not self._requests.is_exact:
            if kwargs or len(args) != 1 or not (isinstance(args[0], Tensor) and args[0].is_floating_point()):
                raise RuntimeError("attach: the generator takes more than noise; leave out noise_only=True")
            self._made.append(form := (args[0].shape, args[0].dtype, modes))
            if self._ahead and self._ahead[0][0] == form:
                return self._ahead.pop(0)[1:]
            for shape, dtype, later in self._expected[1:] if len(self._made) == 1 else ():
                wanted.append((later, (torch.randn(shape, dtype=dtype, device=args[0].device),), {}))
        calls, requests = [], []
        for each, *values in wanted:
            trainable = {k for k, flag in enumerate(each["trainable"]) if flag}
            calls.append(call := _Call(next(self._numbers), trainable, self.steps))
            self._calls[call.number] = call
            state = random_state(self.device) if self._requests.is_exact else None
            requests.append(("call", {"number": call.number, "modes": each, "random": state}, values))
        first, *others = self._requests.ask(*requests)
        if first["random"] is not None:  # so that dropout draws what it would in the plain script
            set_random_state(first["random"], self.device)
        self._ahead = [*zip(self._expected[1:], calls[1:], others, strict=False)] or self._ahead
        return calls[0], first

    def _collect(self, call: _Call, index: int, gradient: Tensor) -> None:
        if self._pass_has_ended or not self._passes or (call, index) in self._passes[-1]:
            self._passes.append({})
        self._passes[-1][call, index], self._pass_has_ended = gradient.clone(), False
        self._filled |= call.trainable

    def _request(self, factor: float = 1.0) -> tuple[str, Any, Any]:
        """Returns the request that turns the unsent feedback into gradients of the weights."""
        passes, self._passes, self._norms = self._passes, [], {}
        if any(call.steps < self.steps for each in passes for call, _ in each):
            raise RuntimeError("attach: these gradients are of samples from before the generator's last step")
        self._is_finite = all(math.isfinite(g.float().sum()) for each in passes for g in each.values())
        if not self._is_finite:
            passes = []
            if factor == 1.0:  # GradScaler provokes overflows
                LOG.warning(
                    "dance.gan: this site's feedback has NaN or infinity; the G-Node steps without it"
                )
        places = [[[call.number, index] for call, index in each] for each in passes]
        facts = {"places": places, "zero": self._zeroed, "factor": factor, "filled": sorted(self._filled)}
        self._zeroed, self._unscaled = False, factor != 1.0
        return "gradients", facts, [[*each.values()] for each in passes]

    def _flush(self) -> None:
        """Queues the changes to the gradients so far, and the feedback that has collected since."""
        if self._changes:
            self._requests.tell("change", self._changes)
            self._changes = []
        if self._passes or self._zeroed:
            self._requests.tell(*self._request())

    def _step(self) -> None:
        self._flush()
        facts = {
            "groups": hyperparameters(self._optimizer),
            "steps": self.steps,
            "filled": sorted(self._filled),
        }
        self._requests.tell("step", facts)
        self.steps, self._ahead, self._unscaled = self.steps + 1, [], None

    def exists(self, index: int) -> bool:
        return index in self._filled

    def clear(self, index: int) -> None:
        self._filled.discard(index)
        if self._filled.isdisjoint(self._stepped):
            self._passes, self._changes, self._norms, self._zeroed, self._unscaled = [], [], {}, True, None

    def norm(self, index: int, order: float) -> float:
        if self._passes or self._changes or order not in self._norms:
            self._flush()
            self._norms = {order: self._requests.ask(("norms", order, None))[0]}
        return self._norms[order][index]

    def change(self, index: int, name: str, values: list[float | None]) -> None:
        if self._passes:
            self._flush()
        self._changes.append([index, name, values])

    def unscale(self, factor: float) -> bool:
        if self._passes and self._unscaled is None:
            self._is_finite = self._requests.ask(self._request(factor))[0] and self._is_finite
            self._unscaled = True
        elif not self._unscaled:
            raise RuntimeError("attach: call scaler.unscale_(g_optimizer) before you clip or read gradients")
        return self._is_finite
