"""The generator as a site sees it: calls and optimizer steps become requests to the G-Node.

Only a call waits for an answer. The feedback collects in `RemoteGradients`, and leaves together with the step
and the next call. A step therefore costs one round trip. With ``noise_only``, the script promises that any
noise will do as input, so all calls of a batch can share that round trip.

A run ``is_exact`` if it has one site and no compression; it must then give the results of the plain script.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from types import MethodType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from dance.base.patching import PatchSet
from dance.gan.attached.ac_gan.protocol import Call, CallResult, Inputs
from dance.gan.attached.ac_gan.stub import stand_ins
from dance.gan.attached.ac_gan.stub.remote_gradients import RemoteGradients, RemoteGraph
from dance.gan.attached.ac_gan.stub.updates import UpdateQueue
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.modes import CallModes, Modes, set_hyperparameters
from dance.gan.attached.base.role import USE_DATA_PARALLEL, Role
from dance.gan.attached.coding.matching import Matcher
from dance.gan.common import trees
from dance.state.random_state import (
    RandomState,
    find_advanced_generators,
    get_random_state,
    set_random_state,
)


class _Reply(NamedTuple):
    """The result of a call, and the handle that keeps its graph alive at the G-Node."""

    graph: RemoteGraph
    result: CallResult


class _NoiseSpec(NamedTuple):
    """With ``noise_only``, calls that agree in these are interchangeable."""

    shape: torch.Size
    dtype: torch.dtype
    modes: CallModes


class _Sample(torch.autograd.Function):
    """Puts an output of the remote generator into the local autograd graph, and catches its gradient."""

    @staticmethod
    def forward(
        ctx: Any, add_feedback: Callable[[Tensor], None], inputs_need_grad: bool, output: Tensor, *_: Tensor
    ) -> Tensor:
        """Returns a copy of ``output``, which autograd takes to depend on all further arguments."""
        ctx.add_feedback = add_feedback
        ctx.inputs_need_grad = inputs_need_grad
        ctx.set_materialize_grads(False)
        return output.clone()

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[None, ...]:
        """Passes ``grad`` to ``add_feedback``, and gives no local tensor a gradient."""
        if grad is not None:
            if ctx.inputs_need_grad:
                raise RuntimeError(
                    "attach: the generator is at the G-Node, so a site cannot compute gradients for its "
                    f"inputs; detach the inputs if they need none, or {USE_DATA_PARALLEL}"
                )
            if torch.is_grad_enabled():  # as with create_graph=True
                raise RuntimeError(
                    "attach: the generator is at the G-Node, so a site cannot compute a penalty on its "
                    f"derivatives; {USE_DATA_PARALLEL}"
                )
            ctx.add_feedback(grad)
        return (None,) * len(ctx.needs_input_grad)


class RemoteGenerator:
    """Turns ``generator`` and its ``optimizer`` into stubs that send ``requests``.

    ``site`` has the noise and the guard of the inputs. ``matcher`` learns which samples the script has got.
    """

    def __init__(
        self, generator: nn.Module, optimizer: Optimizer, requests: UpdateQueue, site: Role, matcher: Matcher
    ) -> None:
        self._guard = site.guard
        self._matcher = matcher
        self._requests = requests
        self._optimizer = optimizer
        self._modes = Modes(generator)
        self._read_modes = self._modes.read
        self._parameters = list(generator.parameters())
        self._call_numbers = count()
        self._used_rngs: set[str] | None = None  # that the generator has drawn from, once it has been called
        self._graphs: WeakValueDictionary[int, RemoteGraph] = WeakValueDictionary()
        self.device = self._parameters[0].device
        self.gradients = RemoteGradients(self._parameters, optimizer, requests)

        self._noise_only = site.options.noise_only
        self._sectors = site.sectors
        self._batch_specs: list[_NoiseSpec] = []  # of the calls in this batch
        self._last_batch_specs: list[_NoiseSpec] = []
        self._prefetched_replies: list[tuple[_NoiseSpec, _Reply]] = []

        self._take_over(generator)

    def _take_over(self, generator: nn.Module) -> None:
        """Replaces the generator's tensors, its ``forward`` and the optimizer's ``step``.

        They stay so until `stand_ins.release`.
        """
        patches = PatchSet()
        named_tensors = [*generator.named_parameters(), *generator.named_buffers()]
        for index, (name, tensor) in enumerate(named_tensors):
            stand_ins.convert(tensor, self.gradients, index, name, patches)
        patches.set(generator, "forward", torch.compiler.disable(self._forward))  # type: ignore[no-untyped-call]
        generator_hook = generator.register_state_dict_pre_hook(  # type: ignore[no-untyped-call]
            lambda *_: stand_ins.refuse("the generator's state_dict")
        )
        patches.on_undo(generator_hook.remove)
        self._optimizer.state.clear()
        optimizer_hook = self._optimizer.register_state_dict_pre_hook(
            lambda _: stand_ins.refuse("the state of its optimizer")
        )
        patches.on_undo(optimizer_hook.remove)
        for name, stub in self._make_optimizer_stubs().items():
            patches.set(self._optimizer, name, stub)

    def _make_optimizer_stubs(self) -> dict[str, object]:
        """Returns the attributes that turn the optimizer's steps into requests."""

        def step(optimizer: Optimizer, closure: Callable[[], float] | None = None) -> None:
            """Requests a step of the real optimizer at the G-Node."""
            if closure is not None:
                raise RuntimeError(
                    f"attach: the G-Node cannot call a closure of the step, which Lightning passes; "
                    f"{USE_DATA_PARALLEL}, or use dance.integrations.attach(trainer, every=10)"
                )
            vars(optimizer)["_opt_called"] = True  # tells schedulers that the optimizer has stepped
            self.gradients.step()
            self._prefetched_replies = []  # they came from the old weights

        # Schedulers look for these marks, and GradScaler would leave the unscaling to a fused optimizer.
        vars(step)["_wrapped_by_lr_sched"] = True
        return {"step": MethodType(step, self._optimizer), "_step_supports_amp_scaling": False}

    def get_trainable_calls(self) -> list[int]:
        """Returns the calls whose outputs the script still has, and that no step has outdated."""
        return [number for number, graph in self._graphs.items() if graph.steps == self.gradients.steps]

    def start_batch(self) -> None:
        """Takes the calls of the last batch as the forecast for this one, and drops unused replies."""
        self._matcher.end_step()
        self._last_batch_specs = self._batch_specs
        self._batch_specs = []
        self._prefetched_replies = []

    def end_loop(self) -> None:
        """Forgets the forecast and the unused replies when the script's loop over batches ends."""
        self._last_batch_specs = []
        self._batch_specs = []
        self._prefetched_replies = []

    def state_dict(self) -> State:
        """Returns the part of the generator's optimizer that lives at a site."""
        groups = [
            {key: group[key] for key in group if key != "params"} for group in self._optimizer.param_groups
        ]
        return {"groups": trees.map_tensors(torch.clone, groups), "steps": self.gradients.steps}

    def load_state_dict(self, state: State) -> None:
        set_hyperparameters(self._optimizer, state["groups"])
        self.gradients.steps = state["steps"]

    def _forward(self, *args: object, **kwargs: object) -> object:
        """Runs a call of ``generator.forward`` at the G-Node, and returns a differentiable output."""
        self.gradients.end_backward_pass()  # feedback after this call belongs to a new backward pass
        inputs = (list(args), kwargs)
        input_tensors = _list_input_tensors(inputs)
        modes = self._read_modes()
        if self._guard is not None:
            self._guard.check_inputs(input_tensors, is_training=modes.is_grad_enabled or modes.training[0])
        if self._noise_only and not self._requests.site.is_exact:
            reply = self._fetch_from_noise(modes, inputs)
        else:
            [reply] = self._fetch([(modes, inputs)])
        return self._connect_to_autograd(reply, input_tensors if modes.is_grad_enabled else [])

    def make_call(self, inputs: Inputs, batch: object) -> Call:
        """Returns the request for a later ``batch``, for a caller that sends it and then calls `adopt`."""
        input_tensors = _list_input_tensors(inputs)
        if self._guard is not None:
            self._guard.check_inputs(input_tensors, is_training=True, batch=batch)
        return Call(next(self._call_numbers), self._read_modes(), None, inputs)

    def adopt(self, call: Call, result: CallResult) -> object:
        """Returns the differentiable output of ``call``, as if the script had made that call just now."""
        self.gradients.end_backward_pass()
        return self._connect_to_autograd(
            _Reply(self._make_graph(call), result), trees.list_tensors(call.inputs)
        )

    def _make_graph(self, call: Call) -> RemoteGraph:
        indices = [index for index, requires_grad in enumerate(call.modes.requires_grad) if requires_grad]
        graph = self._graphs[call.number] = RemoteGraph(call.number, indices, self.gradients.steps)
        return graph

    def _connect_to_autograd(self, reply: _Reply, inputs: list[Tensor]) -> object:
        """Returns the output of a call, with tensors whose gradients become feedback."""
        structure, outputs = trees.split(reply.result.output)
        self._matcher.adopt(outputs)
        differentiable_inputs = [tensor for tensor in inputs if tensor.requires_grad]
        inputs_need_grad = bool(differentiable_inputs)
        parameters = [self._parameters[index] for index in reply.graph.trainable_parameters]
        dependencies = [*differentiable_inputs, *parameters]
        # Larger outputs may depend on smaller ones, as an image does on its latent code.
        indices_by_size = sorted(range(len(outputs)), key=lambda index: outputs[index].numel())
        for index in indices_by_size:
            output = outputs[index]
            may_depend_on_inputs = inputs_need_grad and output.is_floating_point()
            if index in reply.result.differentiable_indices or may_depend_on_inputs:
                add_feedback = partial(self._add_feedback, reply.graph, index)
                outputs[index] = _Sample.apply(add_feedback, inputs_need_grad, output, *dependencies)
                dependencies.append(outputs[index])
        return trees.join(structure, outputs)

    def _add_feedback(self, graph: RemoteGraph, index: int, grad: Tensor) -> None:
        """As in torch, a parameter that was frozen since the call gets no gradient."""
        trained = [each for each in graph.trainable_parameters if self._parameters[each].requires_grad]
        if trained:
            self.gradients.add_feedback(graph, index, grad, trained)

    def _fetch_from_noise(self, modes: CallModes, inputs: Inputs) -> _Reply:
        """Returns the reply to a call with ``noise_only``: a prefetched one if that fits, or else a new one.

        The first call of a batch also prefetches the later calls that the last batch made, from new noise.
        """
        args, kwargs = inputs
        noise = args[0] if len(args) == 1 and not kwargs else None
        if not isinstance(noise, Tensor) or not noise.is_floating_point():
            raise RuntimeError("attach: the generator takes more than noise; leave out noise_only=True")
        spec = _NoiseSpec(noise.shape, noise.dtype, modes)
        self._batch_specs.append(spec)
        if self._prefetched_replies and self._prefetched_replies[0][0] == spec:
            return self._prefetched_replies.pop(0)[1]
        calls = [(modes, inputs)]
        later_specs = self._last_batch_specs[1:] if len(self._batch_specs) == 1 else []
        draw = self._sectors.randn if self._sectors.is_used else torch.randn  # as the script does
        for later in later_specs:
            later_noise = draw(later.shape, dtype=later.dtype, device=noise.device)
            calls.append((later.modes, ([later_noise], {})))
        reply, *later_replies = self._fetch(calls)
        self._prefetched_replies.extend(zip(later_specs, later_replies, strict=True))
        return reply

    def _fetch(self, calls: list[tuple[CallModes, Inputs]]) -> list[_Reply]:
        """Runs ``calls`` at the G-Node, in one round trip."""
        # The random state travels there and back, so that dropout draws what it would in the plain script.
        state = self._lend_random_state() if self._requests.site.is_exact else None
        requests = [Call(next(self._call_numbers), modes, state, inputs) for modes, inputs in calls]
        graphs = [self._make_graph(call) for call in requests]
        results = self._requests.ask(CallResult, *requests)
        if state is not None and results[0].random_state is not None:
            new_state = results[0].random_state
            names = find_advanced_generators(state, new_state)
            self._used_rngs = names.union(self._used_rngs or ())
            set_random_state({name: new_state[name] for name in names}, self.device)
        return [_Reply(graph, result) for graph, result in zip(graphs, results, strict=True)]

    def _lend_random_state(self) -> RandomState:
        """Returns the states for a call.

        Validation may run beside the script of rank 0, which must give up its own generators meanwhile,
        except for torch's on the CPU. So it gets only those that the generator is known to need.
        """
        state = get_random_state(self.device)
        if torch.is_grad_enabled() or self._used_rngs is None:
            return state
        return {name: state[name] for name in state if name == "cpu" or name in self._used_rngs}


def _list_input_tensors(inputs: Inputs) -> list[Tensor]:
    try:
        return trees.list_tensors(inputs)
    except ValueError as error:
        raise RuntimeError(
            f"attach: the generator got {error}, which cannot travel to the G-Node; pass tensors, "
            f"numbers and strings in lists, tuples, dicts or dataclasses, or {USE_DATA_PARALLEL}"
        ) from None
