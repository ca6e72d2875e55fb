"""`TrainingState`: all that the ranks of a synchronous run keep equal, and how a node copies it."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TypedDict

from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim.optimizer import Optimizer, StateDict

from dance.distributed.groups.model_tensors import digest
from dance.gradients.scalers import read_loss_scale
from dance.lowrank.look_ahead import LookAhead, LookAheadSnapshot
from dance.lowrank.settings import may_be_late
from dance.pace.report import Pace
from dance.state.optimizer_states import Stateful, load_state, save_state
from dance.synchronous.compression import GradientCodec
from dance.synchronous.mean import RoundMean, SharedState
from dance.synchronous.riders import ChangingTensors, Rider
from dance.synchronous.state_transfer import list_tensors, map_tensors

# These bound the size of a state that a node accepts: optimizers, moving averages, and names.
_MAX_COPIES = 16
_TENSOR_OVERHEAD_NBYTES = 1 << 14
_STATE_OVERHEAD_NBYTES = 1 << 24


class Counters(TypedDict):
    """How far the run is."""

    step: int
    rounds: int
    shared_step: int
    rates_text: str
    steps_by_node: dict[int, int]


class MethodSnapshot(Counters):
    """The shared state that belongs to dance."""

    averagers: dict[str, SharedState]  # by group
    look_ahead: LookAheadSnapshot
    riders: list[object]


class Snapshot(TypedDict):
    """The whole shared state. Its tensors are not copies."""

    method: MethodSnapshot
    tensors: dict[str, Tensor]
    optimizers: list[StateDict]
    optimized_names: list[list[str]]  # of the parameters of each optimizer, in its order
    objects: dict[str, object]
    device_paths: list[str]  # of the tensors of those objects that were not on the CPU


class TrainingState:
    """The networks, their optimizers, and the state of the method.

    Args:
        model: Has all networks.
        optimizers: Those that step its parameters, and perhaps further ones.
        groups: The parameters whose gradients are averaged together, by a name for messages.
        pace: Times the steps; its owner marks them.

    Attributes:
        is_replaying: Whether dance steps an optimizer itself, to repeat a step of the others.
        step: The step that the script is in, or will begin next.
        epoch: The script's, if it has told; nodes that start together continue from the latest.
        rounds: The rounds that were applied.
        shared_step: The latest step in which the riders have travelled.
        rates_text: The learning rates of the last optimizer step.
        steps_by_node: The steps in which each node has taken part.
        advice: Ends the messages about ranks that step differently, or whose weights differ.
        objects: Further state of the script, by name.
        riders: States that are averaged every few steps.
        kept_equal: The layers whose buffers one of the riders keeps equal.
        journal_nbytes: The steps that a node has yet to replay may grow to this, or to the size of the state.
    """

    journal_nbytes = 1 << 28

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Optimizer],
        groups: Mapping[str, Iterable[Tensor]],
        *,
        codec: GradientCodec,
        look_ahead: LookAhead,
        pace: Pace | None = None,
        advice: str = "",
    ) -> None:
        self.model = model
        self.optimizers = optimizers
        names = _name_params(model, optimizers)
        self.params = {name: param for param, name in names.items()}
        self.pace = Pace(reports=False) if pace is None else pace
        self.means = {
            group: RoundMean({names[param]: param for param in params}, codec, look_ahead, self.pace)
            for group, params in groups.items()
        }
        if may_be_late(codec):  # late messages fill the link, so a longer journal would never get shorter
            self.journal_nbytes = 1 << 22
        self.look_ahead = look_ahead
        self.is_replaying = False
        self.step = 0
        self.epoch = 0
        self.advice = advice
        self.rounds = 0
        self.shared_step = -1
        self.rates_text = ""
        self.steps_by_node: Counter[int] = Counter()
        self.objects: dict[str, Stateful] = {}
        self.kept_equal: Collection[nn.Module] = ()
        self.changing = ChangingTensors(self)
        self.riders: list[Rider] = [self.changing]

    def start_look_ahead(self) -> None:
        self.look_ahead.add_optimizers(list(self.optimizers))
        self.look_ahead.bind(self.params)

    def replay_step(self, optimizer: Optimizer) -> None:
        """Steps ``optimizer`` for dance, so that hooks do not take it for a step of the script."""
        self.is_replaying = True
        try:
            optimizer.step()
        finally:
            self.is_replaying = False

    def list_active(self) -> dict[str, Tensor]:
        """Returns the parameters whose gradients travel."""
        params: dict[str, Tensor] = {}
        for mean in self.means.values():
            params |= mean.active_params
        return params

    def list_untrained(self) -> dict[str, Tensor]:
        """Returns the floating-point tensors that neither gradients nor other riders keep equal."""
        known_ids = {id(param) for param in self.list_active().values()}
        known_ids.update(id(buffer) for layer in self.kept_equal for buffer in layer.buffers(recurse=False))
        return {
            name: tensor
            for name, tensor in self.list_tensors().items()
            if tensor.is_floating_point() and id(tensor) not in known_ids
        }

    def list_names(self) -> list[str]:
        names = list(self.params)
        for layer_name, layer in self.model.named_modules():
            prefix = f"{layer_name}." if layer_name else ""
            names += [prefix + name for name, _ in layer._buffers.items()]
        return names

    def list_tensors(self) -> dict[str, Tensor]:
        return self.params | dict(self.model.named_buffers())  # a layer may replace its buffers

    def list_scalers(self) -> list[GradScaler]:
        """Returns the enabled GradScalers among the objects, or else those that the objects wrap."""
        objects: list[object] = list(self.objects.values())
        if not any(isinstance(target, GradScaler) for target in objects):
            objects = [value for target in objects for value in getattr(target, "__dict__", {}).values()]
        scalers = dict.fromkeys(target for target in objects if isinstance(target, GradScaler))
        return [scaler for scaler in scalers if scaler.is_enabled()]

    def read_loss_scale(self) -> float | None:
        """Reads only a registered scaler: a node that returns must know it before its first step."""
        return read_loss_scale(self.list_scalers())

    def bound_nbytes(self) -> int:
        """Returns a bound on the bytes of a packed `snapshot`."""
        sizes = [
            _MAX_COPIES * 4 * tensor.numel() + _TENSOR_OVERHEAD_NBYTES
            for tensor in self.list_tensors().values()
        ]
        return _STATE_OVERHEAD_NBYTES + sum(sizes)

    def compute_digest(self) -> str:
        """Returns a text that is equal at nodes which can continue together.

        The buffers that a checkpoint has may differ. Each process makes the others anew, perhaps at random.
        """
        saved_names = self.model.state_dict().keys()
        buffers = {name: buffer for name, buffer in self.model.named_buffers() if name not in saved_names}
        method = self.snapshot_method()
        shared = [self.params, buffers, [optimizer.state_dict() for optimizer in self.optimizers]]
        digests = [digest(tensor) for tensor in list_tensors([*shared, method["averagers"]]).values()]
        return hashlib.sha256(repr((self.epoch, self.step, self.rounds, digests)).encode()).hexdigest()[:16]

    def read_counters(self) -> Counters:
        return Counters(
            step=self.step,
            rounds=self.rounds,
            shared_step=self.shared_step,
            rates_text=self.rates_text,
            steps_by_node=dict(self.steps_by_node),
        )

    def load_counters(self, counters: Counters) -> None:
        self.step = counters["step"]
        self.rounds = counters["rounds"]
        self.shared_step = counters["shared_step"]
        self.rates_text = counters["rates_text"]
        self.steps_by_node = Counter(counters["steps_by_node"])

    def snapshot_method(self) -> MethodSnapshot:
        return {
            **self.read_counters(),
            "averagers": {name: mean.save_shared() for name, mean in self.means.items()},
            "look_ahead": self.look_ahead.state_dict(),
            "riders": [rider.shared_state() for rider in self.riders],
        }

    def load_method(self, snapshot: MethodSnapshot) -> None:
        """Loads the state of the method, after that of the optimizers. It clears the residuals."""
        self.load_counters(snapshot)
        for name, mean in self.means.items():
            mean.load_shared(snapshot["averagers"][name])
        self.look_ahead.load_state_dict(snapshot["look_ahead"])
        for rider, state in zip(self.riders, snapshot["riders"], strict=False):
            rider.load_shared_state(state)

    def snapshot(self, *, only_trained: bool = False) -> Snapshot:
        """Returns the whole state; with ``only_trained`` it lacks the parameters that have no gradients."""
        tensors = self.list_tensors()
        if only_trained:
            tensors = self.list_active() | dict(self.model.named_buffers())
        objects = {name: save_state(target) for name, target in self.objects.items()}
        return Snapshot(
            method=self.snapshot_method(),
            tensors={name: tensor.detach() for name, tensor in tensors.items()},
            optimizers=[save_state(optimizer) for optimizer in self.optimizers],
            optimized_names=self._list_optimized_names(),
            objects=objects,
            device_paths=list_device_paths(objects),
        )

    def load(self, snapshot: Snapshot) -> None:
        """Continues from another node's `snapshot`. Objects that only one of the nodes has are left alone."""
        tensors = self.list_tensors()
        for name, values in snapshot["tensors"].items():
            if name in self.params or (name in tensors and tensors[name].shape == values.shape):
                tensors[name].data.copy_(values)
            else:
                self._replace_buffer(name, values)
        orders = zip(snapshot["optimized_names"], self._list_optimized_names(), strict=True)
        for optimizer, state, order in zip(self.optimizers, snapshot["optimizers"], orders, strict=True):
            load_state(optimizer, _reorder(state, *order))
        self.load_objects(snapshot["objects"], snapshot["device_paths"])
        self.load_method(snapshot["method"])
        for param in self.params.values():
            param.grad = None

    def _list_optimized_names(self) -> list[list[str]]:
        names = {param: name for name, param in self.params.items()}
        return [[names.get(param, "") for param in list_params(optimizer)] for optimizer in self.optimizers]

    def _replace_buffer(self, name: str, values: Tensor) -> None:
        """Sets a buffer that has grown at another node, or is missing here, as a cache may be."""
        layer_name, _, buffer_name = name.rpartition(".")
        layer = self.model.get_submodule(layer_name)
        if not hasattr(layer, buffer_name):
            layer.register_buffer(buffer_name, None)
        candidates = [layer.get_buffer(buffer_name), *layer.parameters(), *self.params.values()]
        device = next(tensor.device for tensor in candidates if tensor is not None)
        setattr(layer, buffer_name, values.to(device, copy=True))

    def load_objects(self, states: Mapping[str, object], device_paths: Collection[str]) -> None:
        for name in self.objects.keys() & states.keys():
            target = self.objects[name]
            state = states[name]
            if not isinstance(target, (nn.Module, Optimizer)):  # these move the tensors themselves
                state = self._place_tensors(name, state, set(device_paths))
            load_state(target, state)

    def _place_tensors(self, name: str, state: object, device_paths: Collection[str]) -> object:
        """Moves each tensor to the device of the one that it replaces, or else to the sender's kind."""
        if not list_tensors(state):
            return state
        own_tensors = list_tensors({name: save_state(self.objects[name])})
        model_device = next(iter(self.params.values())).device

        def place(path: str, tensor: Tensor) -> Tensor:
            if path in own_tensors:
                return tensor.to(own_tensors[path].device)
            return tensor.to(model_device) if path in device_paths else tensor

        return map_tensors(state, place, f"/{name}")


def _name_params(model: nn.Module, optimizers: Sequence[Optimizer]) -> dict[Tensor, str]:
    """Returns the names of the model's parameters, and numbers those that only an optimizer has."""
    names: dict[Tensor, str] = {param: name for name, param in model.named_parameters()}
    for optimizer in optimizers:
        for param in list_params(optimizer):
            names.setdefault(param, f"parameter {len(names)}")
    return names


def _reorder(state: StateDict, saved_names: Sequence[str], names: Sequence[str]) -> StateDict:
    """Returns an optimizer's state for the same parameters in another order, such as that of a set."""
    if saved_names == names or sorted(saved_names) != sorted(names):
        return state
    groups = state["param_groups"]
    numbers = dict(zip(saved_names, [number for group in groups for number in group["params"]], strict=True))
    ordered_numbers = (numbers[name] for name in names)
    groups = [group | {"params": list(islice(ordered_numbers, len(group["params"])))} for group in groups]
    return {**state, "param_groups": groups}


def list_device_paths(states: Mapping[str, object]) -> list[str]:
    return [path for path, tensor in list_tensors(states).items() if not tensor.is_cpu]


def list_params(optimizer: Optimizer) -> list[Tensor]:
    return [param for group in optimizer.param_groups for param in group["params"]]


def describe_rates(optimizers: Iterable[Optimizer]) -> str:
    """Returns the learning rates, without the digits in which two processors could differ."""
    rates = [group.get("lr") for optimizer in optimizers for group in optimizer.param_groups]
    return ", ".join(dict.fromkeys(f"{float(rate):.5g}" for rate in rates if rate is not None))
