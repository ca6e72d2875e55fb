"""`TrackedModel`: a model's current tensors, and how they differ from those that the ranks agreed on.

Models change under a running `LocalSGD`: layers are frozen, unfrozen, replaced and wrapped, buffers are
reassigned, and weights are loaded. So the model is inspected before every message.

Only trained parameters have shared weights; frozen ones are just watched for changes. A complex number counts
as two real ones.

Three values show whether a frozen parameter has changed, at rising cost: the stamp, the probes and a digest
of all elements. Together they are the parameter's *mark*.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch

from dance.base.patching import PatchSet
from dance.distributed.groups.model_tensors import (
    ModelTensors,
    Parameters,
    digest,
    drop_tied,
    get_local_values,
    get_real_values,
    is_frozen,
)
from dance.local_sgd.ignored import find_ignored
from dance.local_sgd.probes import read_probes, read_stamp
from dance.local_sgd.vectors import is_encodable, select_flagged
from dance.step_hooks import WeakHook

Tensors = dict[str, torch.Tensor]
_WRAPPERS = re.compile(
    r"^(module\.)+|(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.(module\.)?"
)


def strip_wrappers(name: str) -> str:
    """Returns ``name`` without the parts that DDP, torch.compile and activation checkpointing add."""
    return _WRAPPERS.sub("", name)


@dataclass
class Survey:
    """The current tensors of a model, and their changes since the ranks last agreed on it.

    Attributes:
        parameters: All parameters, trained or frozen, by current name.
        former_names: Maps the current name of each tracked parameter to the name under which it is tracked.
        fresh_names: Parameters without a start that need one: new, replaced, resized or unfrozen.
        changed_digests: Digests of frozen parameters that have changed.
        buffers: Persistent floating-point buffers that have changed.
        is_settled: Whether the model has the same parameters as before, and none is fresh.
    """

    parameters: Tensors
    former_names: dict[str, str]
    fresh_names: list[str]
    changed_digests: dict[str, int]
    buffers: Tensors
    is_settled: bool


class TrackedModel:
    """Tracks the tensors of ``source``: ``trained`` ones have a start and are averaged, ``frozen`` ones not.

    ``loaded`` holds copies of the trained weights that `torch.nn.Module.load_state_dict` has loaded since the
    ranks last compared them. ``touched`` names the parameters that a step may have changed since they were
    last sent. ``is_replaced`` says that the program has put in weights that must not pass through a codec.
    """

    # Defaults, also for pickles of earlier versions.
    _remove_hooks: Callable[[], object] | None = None
    is_replaced = False

    def __init__(self, source: Parameters, tensors: ModelTensors, statistics: Tensors | None = None) -> None:
        """``source`` is the user's argument of `LocalSGD`, and ``tensors`` are those that it has now."""
        self._statistics = statistics or {}  # buffers without a module, from pickles of version 0.2
        self._source: torch.nn.Module | Mapping[str, torch.Tensor] = tensors.trained | tensors.frozen
        if isinstance(source, (torch.nn.Module, Mapping)):
            self._source = source
        # Whether requires_grad tells what is frozen; not if the caller trains without gradients.
        self._freezes = any(param.requires_grad for param in tensors.trained.values())
        self.loaded: Tensors = {}
        self.touched: set[str] = set()
        self._unfrozen: set[str] = set()  # frozen parameters that have required a gradient in some step
        self._buffers: Tensors = {}  # copies, as the ranks last agreed on them
        self.track(tensors.trained, tensors.frozen)

    @classmethod
    def from_parameters(cls, source: Parameters) -> TrackedModel:
        """Tracks all tensors of ``source``, except those that DDP is told to ignore."""
        tensors = ModelTensors.from_parameters("local_sgd", source)
        ignored = find_ignored(
            source if isinstance(source, torch.nn.Module) else tensors.trained | tensors.frozen
        )
        tensors = tensors.without(ignored)
        if not tensors.trained:
            raise ValueError(
                f"local_sgd: DDP is told to ignore all trained parameters, such as {next(iter(ignored))!r}; "
                "remove those that the ranks share from _ddp_params_and_buffers_to_ignore"
            )
        return cls(source, tensors)

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the hooks, which a copy registers anew in its first step."""
        return {**vars(self), "_remove_hooks": None}

    def track(self, trained: Tensors, frozen: Tensors) -> None:
        """Tracks these parameters from now on. Raises ValueError if they cannot be averaged."""
        device = next(iter(trained.values())).device
        for name, param in trained.items():
            if not is_encodable(get_real_values(param)) or param.device != device:
                raise ValueError(
                    "local_sgd: expected float32, float16, bfloat16 or complex64 on one device, got "
                    f"{param.dtype} on {param.device} for {name!r}; cast or move it first"
                )
        self.trained = trained
        self.frozen = frozen
        self.device = device
        self._shapes = {name: param.shape for name, param in (trained | frozen).items()}
        # For each frozen parameter, as the ranks agreed on it: its stamp, its probes and its digest.
        self._marks: dict[str, tuple[int, bytes, int]] = {}
        self._unfrozen = set()

    def retrack(self, trained: Tensors) -> None:
        """Makes ``trained`` the parameters with a start, and all others frozen ones."""
        marks = self._marks
        tracked_params = self.trained | self.frozen
        frozen = {name: tracked_params[name] for name in sorted(tracked_params) if name not in trained}
        self.track(trained, frozen)
        self._marks = {name: marks[name] for name in frozen if name in marks}

    def ignored(self) -> Tensors:
        """Returns the tensors that DDP is told to ignore, unless they are tracked already."""
        tracked_ids = {id(param) for param in (self.trained | self.frozen).values()}
        tensors = find_ignored(self._source)
        return {name: tensor for name, tensor in tensors.items() if id(tensor) not in tracked_ids}

    def numel(self, name: str) -> int:
        """Returns the unsharded size of a trained parameter, as the ranks last agreed on it."""
        reals_per_element = 2 if self.trained[name].is_complex() else 1
        return reals_per_element * self._shapes[name].numel()

    def weights(self, names: Iterable[str] | None = None) -> Tensors:
        """Returns the trained parameters ``names``, or all of them, without autograd."""
        names = self.trained if names is None else names
        return {name: get_real_values(self.trained[name]) for name in names}

    def inference_mode(self) -> torch.inference_mode:
        """Returns the mode in which the weights may be changed."""
        return torch.inference_mode(any(param.is_inference() for param in self.trained.values()))

    def tensors(self) -> ModelTensors:
        """Returns the parameters, and all buffers as they are now."""
        source = self._source
        buffers = drop_tied(source.named_buffers()) if isinstance(source, torch.nn.Module) else {}
        tensors = ModelTensors(caller="local_sgd", trained=self.trained, frozen=self.frozen, buffers=buffers)
        return tensors.without(self.ignored())

    def averaged_buffers(self) -> Tensors:
        """Returns the buffers that are averaged if they change: the persistent floating-point ones."""
        buffers = []
        for prefix, module in self.modules():
            for name, buffer in module._buffers.items():
                if buffer is None or name in module._non_persistent_buffers_set:
                    continue
                if buffer.is_floating_point() or buffer.is_complex():
                    buffers.append((f"{prefix}.{name}".lstrip("."), buffer))
        if buffers:
            ignored = self.ignored()
            buffers = [(name, buffer) for name, buffer in buffers if name not in ignored]
        buffers += self._statistics.items()
        return {strip_wrappers(name): get_real_values(buffer) for name, buffer in drop_tied(buffers).items()}

    def modules(self) -> Iterable[tuple[str, torch.nn.Module]]:
        """Returns the modules by name; none if only tensors were given."""
        return self._source.named_modules() if isinstance(self._source, torch.nn.Module) else ()

    def note_step(self) -> None:
        """Records which parameters are not frozen at this moment; call it after every step."""
        self._unfrozen.update(name for name, param in self.frozen.items() if param.requires_grad)
        if self._remove_hooks is None:
            self.watch()
        for name, param in self.trained.items():
            if param.requires_grad or not self._freezes or not is_frozen(param):
                self.touched.add(name)

    def record_agreement(self, frozen: Iterable[str], buffers: Mapping[str, torch.Tensor]) -> None:
        """Records that all ranks hold these ``frozen`` parameters, as they are now, and these ``buffers``."""
        params = {name: self.frozen[name] for name in frozen}
        for name, probes in read_probes(params).items():
            param = params[name]
            self._marks[name] = (read_stamp(param), probes, digest(get_real_values(param)))
        for name, buffer in buffers.items():
            self._buffers[name] = buffer.clone()

    def record_full_agreement(self) -> None:
        """Records that all ranks hold the same frozen parameters and buffers."""
        self._buffers = {}
        frozen = [
            name for name, param in self.frozen.items() if param.is_floating_point() or param.is_complex()
        ]
        self.record_agreement(frozen, self.averaged_buffers())
        self.watch()

    def restore_buffers(self) -> None:
        """Gives the averaged buffers the values on which the ranks last agreed."""
        for name, buffer in self.averaged_buffers().items():
            if name in self._buffers and self._buffers[name].shape == buffer.shape:
                buffer.copy_(self._buffers[name])

    def survey(self, *, buffers: bool, may_wait: bool = True) -> Survey:
        """Inspects the model's parameters and, if ``buffers`` is set, its buffers.

        Without ``may_wait``, a write to the ``.data`` of a frozen CUDA tensor is left to a later survey.
        """
        parameters = self._list_parameters()
        former_names = self._match_parameters(parameters)
        fresh_names = [
            name for name in parameters if name not in former_names or self._was_unfrozen(former_names[name])
        ]
        has_all_tracked = len(former_names) == len(self.trained) + len(self.frozen)
        is_on_device = all(param.device == self.device for param in self.trained.values())
        return Survey(
            parameters=parameters,
            former_names=former_names,
            fresh_names=fresh_names,
            changed_digests=self._find_changed_frozen(set(former_names.values()), may_wait=may_wait),
            buffers=self._find_changed_buffers() if buffers else {},
            is_settled=not fresh_names and has_all_tracked and is_on_device,
        )

    def _list_parameters(self) -> Tensors:
        """Returns the present parameters in order of name; wrapping a layer does not change its names."""
        source = self._source
        if isinstance(source, torch.nn.Module):
            params: Tensors = dict(source.named_parameters())
        else:
            params = dict(source)
        tracked_params = self.trained | self.frozen
        are_all_tracked = all(tracked_params.get(name) is param for name, param in params.items())
        if are_all_tracked and len(params) == len(tracked_params):
            return {name: params[name] for name in sorted(params)}
        tracked_names = {strip_wrappers(name): name for name in tracked_params}
        ignored = self.ignored()
        named_params = []
        for name, param in params.items():
            if name in ignored:
                continue
            if name not in tracked_params:
                name = tracked_names.get(strip_wrappers(name), name)
            named_params.append((name, param))
        return drop_tied(named_params)

    def _match_parameters(self, parameters: Tensors) -> dict[str, str]:
        """Maps the names of those ``parameters`` that are tracked to the names under which they are.

        A tensor that replaces another of the same name and shape counts as the same parameter only if it was
        loaded, or if both are frozen. It is then tracked in the other's place.
        """
        names_by_id = {id(param): name for name, param in (self.trained | self.frozen).items()}
        former_names = {}
        for name, param in parameters.items():
            if id(param) in names_by_id:
                tracked_name = names_by_id[id(param)]
            elif name in self.loaded or (name in self.frozen and is_frozen(param)):
                tracked_name = name
            else:
                continue
            if param.shape != self._shapes[tracked_name]:
                continue
            former_names[name] = tracked_name
            if tracked_name in self.trained:
                self.trained[tracked_name] = param
            else:
                self.frozen[tracked_name] = param
        return former_names

    def _was_unfrozen(self, name: str) -> bool:
        """Returns whether a parameter that is tracked as frozen has required a gradient since then."""
        return name in self.frozen and (name in self._unfrozen or self.frozen[name].requires_grad)

    def _find_changed_frozen(self, present_names: set[str], *, may_wait: bool) -> dict[str, int]:
        """Returns the digests of the frozen parameters among ``present_names`` that have changed."""
        params = {name: self.frozen[name] for name in self._marks if name in present_names}
        if self.device.type == "cuda" and not may_wait:  # the host would wait for the probes
            params = {name: param for name, param in params.items() if self._has_new_stamp(name)}
        changed_digests = {}
        probes = read_probes(params)
        for name, param in params.items():
            agreed_stamp, agreed_probes, agreed_digest = self._marks[name]
            stamp = read_stamp(param)
            if stamp == agreed_stamp and probes[name] == agreed_probes:
                continue
            new_digest = digest(get_real_values(param))
            if new_digest == agreed_digest:
                self._marks[name] = (stamp, probes[name], agreed_digest)
            else:
                changed_digests[name] = new_digest
        return changed_digests

    def _has_new_stamp(self, name: str) -> bool:
        agreed_stamp, _, _ = self._marks[name]
        return read_stamp(self.frozen[name]) != agreed_stamp

    def _find_changed_buffers(self) -> Tensors:
        """Returns the averaged buffers that differ from the copies on which the ranks last agreed."""
        buffers = self.averaged_buffers()
        differs = {name: _differs(buffer, self._buffers.get(name)) for name, buffer in buffers.items()}
        changed_names = select_flagged(differs)
        return {name: buffer for name, buffer in buffers.items() if name in changed_names}

    def watch(self) -> None:
        """Registers a `load_state_dict` hook on every module that has parameters."""
        self.unwatch()
        self._names_by_id: dict[int, str] = {}
        hook = WeakHook(self._note_loaded)
        hooks = PatchSet()
        for _, module in self.modules():
            if module._parameters and not isinstance(module, torch.jit.ScriptModule):  # which takes none
                hooks.on_undo(module.register_load_state_dict_pre_hook(hook).remove)  # type: ignore[no-untyped-call]
        self._remove_hooks = weakref.finalize(self, hooks.undo)

    def unwatch(self) -> None:
        """Removes those hooks; a further step registers them again."""
        if self._remove_hooks is not None:
            self._remove_hooks()
            self._remove_hooks = None

    def _note_loaded(
        self, module: torch.nn.Module, state: Mapping[str, object], prefix: str, *_: object
    ) -> None:
        """Copies the trained weights in ``state`` that ``module`` is about to load."""
        for key, param in module._parameters.items():
            if self.trained.get(self._names_by_id.get(id(param), "")) is not param:  # the cache is outdated
                self._names_by_id = {id(weight): name for name, weight in self.trained.items()}
            name = self._names_by_id.get(id(param))
            value = state.get(prefix + key)
            if name is not None and isinstance(value, torch.Tensor) and value.shape == self._shapes[name]:
                weight = get_local_values(value).to(self.device, self.trained[name].dtype, copy=True)
                self.loaded[name] = get_real_values(weight)


def _differs(buffer: torch.Tensor, agreed_copy: torch.Tensor | None) -> torch.Tensor:
    """Returns whether ``buffer`` differs from ``agreed_copy``, as a tensor; NaN equals NaN."""
    layout = (buffer.shape, buffer.dtype, buffer.device)
    if agreed_copy is None or layout != (agreed_copy.shape, agreed_copy.dtype, agreed_copy.device):
        return buffer.new_ones((), dtype=torch.bool)
    if buffer.is_cpu and torch.equal(buffer, agreed_copy):  # faster, but the host would wait for a GPU
        return buffer.new_zeros((), dtype=torch.bool)
    both_nan = buffer.isnan() & agreed_copy.isnan()
    return ((buffer != agreed_copy) & ~both_nan).any()
