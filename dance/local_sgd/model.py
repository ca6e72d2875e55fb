"""`TrackedModel`: a model's current tensors, and how they differ from those that the ranks agreed on.

Models change under a running `LocalSGD`: layers are frozen, unfrozen, replaced and wrapped, buffers are
reassigned, and weights are loaded. So the model is inspected before every message.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

import torch
from torch.nn import Parameter

from dance.codecs import DTYPES
from dance.distributed.model_tensors import ModelTensors, Parameters, digest, distinct, is_frozen, values_of
from dance.local_sgd.loads import LoadWatcher
from dance.local_sgd.vectors import SAMPLE_NUMEL, pieces_of, sample, whole

Tensors = dict[str, torch.Tensor]
_WRAPPERS = re.compile(
    r"^(module\.)+|(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.(module\.)?"
)
_PROBES = 64  # elements sampled from a frozen tensor, to detect changes that bypass its version counter


def plain(name: str) -> str:
    """Returns ``name`` without the parts that DDP, torch.compile and activation checkpointing add."""
    return _WRAPPERS.sub("", name)


@dataclass
class Survey:
    """The current tensors of a model, and their changes since the ranks last agreed on it.

    Attributes:
        parameters: All parameters, trained or frozen, by current name.
        former: Maps the current name of each tracked parameter to the name under which it is tracked.
        fresh: Parameters without a start that need one: new, replaced, resized or unfrozen.
        moved: Digests of frozen parameters that have changed.
        buffers: Persistent floating-point buffers that have changed.
        settled: Whether the model has the same parameters as before, and none is fresh.
    """

    parameters: Tensors
    former: dict[str, str]
    fresh: list[str]
    moved: dict[str, int]
    buffers: Tensors
    settled: bool


class TrackedModel:
    """Tracks the tensors of ``source``: ``trained`` ones have a start and are averaged, ``frozen`` ones not.

    ``loaded`` holds copies of the trained weights that `torch.nn.Module.load_state_dict` has loaded since the
    ranks last compared them. ``touched`` names the parameters that a step may have changed since they were
    last sent.
    """

    def __init__(self, source: Parameters, known: ModelTensors, statistics: Tensors | None = None) -> None:
        self._statistics = statistics or {}  # buffers without a module, from pickles of version 0.2
        self._source: torch.nn.Module | Mapping[str, torch.Tensor] = known.trained | known.frozen
        if isinstance(source, (torch.nn.Module, Mapping)):
            self._source = source
        self._freezes = any(each.requires_grad for each in known.trained.values())
        self.loaded: Tensors = {}
        self.touched: set[str] = set()
        self._unfrozen: set[str] = set()
        self._buffers: Tensors = {}  # copies, as the ranks last agreed on them
        self._watcher: LoadWatcher | None = None
        self.track(known.trained, known.frozen)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_watcher": None}

    def track(self, trained: Tensors, frozen: Tensors) -> None:
        """Tracks these parameters from now on. Raises ValueError if they cannot be averaged."""
        device = next(iter(trained.values())).device
        for name, each in trained.items():
            if str(each.dtype).removeprefix("torch.") not in DTYPES or each.device != device:
                raise ValueError(
                    "local_sgd: expected float32, float16 or bfloat16 on one device, got "
                    f"{each.dtype} on {each.device} for {name!r}; cast or move it first"
                )
        self.trained, self.frozen, self.device = trained, frozen, device
        self._shapes = {name: each.shape for name, each in (trained | frozen).items()}
        self._marks: dict[str, tuple[int, bytes, int]] = {}
        self._unfrozen = set()

    def retrack(self, trained: Tensors) -> None:
        """Makes ``trained`` the parameters with a start, and all others frozen ones."""
        marks, known = self._marks, self.trained | self.frozen
        self.track(trained, {name: each for name, each in sorted(known.items()) if name not in trained})
        self._marks = {name: marks[name] for name in self.frozen if name in marks}

    def numel(self, name: str) -> int:
        """Returns the unsharded size of a parameter, as the ranks last agreed on it."""
        return self._shapes[name].numel()

    def weights(self) -> Tensors:
        """Returns the trained parameters, without autograd."""
        return {k: p.detach() if type(p) is Parameter else values_of(p) for k, p in self.trained.items()}

    def sample(self) -> torch.Tensor:
        """Returns a few thousand of the weights."""
        weights = self.weights()
        return sample(pieces_of(weights, whole(weights)), SAMPLE_NUMEL)

    def inference_mode(self) -> torch.inference_mode:
        """Returns the mode in which the weights may be changed."""
        return torch.inference_mode(any(each.is_inference() for each in self.trained.values()))

    def tensors(self) -> ModelTensors:
        """Returns the parameters, and all buffers as they are now."""
        source = self._source
        buffers = distinct(source.named_buffers()) if isinstance(source, torch.nn.Module) else {}
        return ModelTensors(caller="local_sgd", trained=self.trained, frozen=self.frozen, buffers=buffers)

    def statistics(self) -> Tensors:
        """Returns the buffers that are averaged if they change: the persistent floating-point ones."""
        found = [
            (f"{prefix}.{name}".lstrip("."), each)
            for prefix, module in self.modules()
            for name, each in module._buffers.items()
            if each is not None
            and each.is_floating_point()
            and name not in module._non_persistent_buffers_set
        ]
        found += self._statistics.items()
        return {plain(name): each.detach() for name, each in distinct(found).items()} if found else {}

    def modules(self) -> Iterable[tuple[str, torch.nn.Module]]:
        """Returns the modules by name; none if only tensors were given."""
        return self._source.named_modules() if isinstance(self._source, torch.nn.Module) else ()

    def note_step(self) -> None:
        """Records which parameters are not frozen at this moment; call it after every step."""
        self._unfrozen.update(name for name, each in self.frozen.items() if each.requires_grad)
        if self._watcher is None:
            self.watch()
        self.touched.update(
            k for k, p in self.trained.items() if p.requires_grad or not (self._freezes and is_frozen(p))
        )

    def agree(self, frozen: Iterable[str], buffers: Mapping[str, torch.Tensor]) -> None:
        """Records that all ranks hold these ``frozen`` parameters, as they are now, and these ``buffers``."""
        self._marks |= {
            name: (*_mark(self.frozen[name]), digest(values_of(self.frozen[name]))) for name in frozen
        }
        self._buffers |= {name: each.clone() for name, each in buffers.items()}

    def agree_on_all(self) -> None:
        """Records that all ranks hold the same frozen parameters and buffers."""
        self._buffers = {}
        self.agree(
            [name for name, each in self.frozen.items() if each.is_floating_point()], self.statistics()
        )
        self.watch()

    def survey(self, *, buffers: bool) -> Survey:
        """Inspects the model's parameters and, if ``buffers`` is set, its buffers.

        A tensor that replaces another of the same name and shape counts as the same parameter only if it was
        loaded, or if both are frozen.
        """
        source, known = self._source, self.trained | self.frozen
        named = [*(source.named_parameters() if isinstance(source, torch.nn.Module) else source.items())]
        now = dict(sorted(named, key=itemgetter(0)))
        if len(now) != len(known) or any(known.get(name) is not each for name, each in named):
            names = {plain(name): name for name in known}
            now = distinct((name if name in known else names.get(plain(name), name), p) for name, p in named)
        by_id = {id(each): name for name, each in known.items()}
        former = {}
        for name, each in now.items():
            old = by_id.get(
                id(each), name if name in self.loaded or (name in self.frozen and is_frozen(each)) else None
            )
            if old is not None and each.shape == self._shapes[old]:
                former[name] = old
                (self.trained if old in self.trained else self.frozen)[old] = each
        fresh = [
            name
            for name, each in now.items()
            if name not in former or (former[name] in self.frozen and self._trains(former[name]))
        ]
        moved_away = any(each.device != self.device for each in self.trained.values())
        settled = not fresh and len(former) == len(known) and not moved_away
        changed = self._changed_buffers() if buffers else {}
        return Survey(now, former, fresh, self._moved({*former.values()}), changed, settled)

    def _trains(self, name: str) -> bool:
        return name in self._unfrozen or self.frozen[name].requires_grad

    def _moved(self, present: set[str]) -> dict[str, int]:
        moved = {}
        for name, (*mark, agreed) in self._marks.items():
            if name in present and (now := _mark(self.frozen[name])) != tuple(mark):
                found = digest(values_of(self.frozen[name]))
                if found == agreed:
                    self._marks[name] = (*now, agreed)
                else:
                    moved[name] = found
        return moved

    def _changed_buffers(self) -> Tensors:
        now = self.statistics()
        return {name: each for name, each in now.items() if not _equal(each, self._buffers.get(name))}

    def watch(self) -> None:
        """Registers a `load_state_dict` hook on every module that has parameters."""
        self._watcher = self._watcher or LoadWatcher(self)
        for _, module in self.modules():
            self._watcher.watch(module)

    def note_loaded(self, module: torch.nn.Module, state: Mapping[str, Any], prefix: str) -> None:
        """Copies the trained weights in ``state`` that ``module`` is about to load."""
        assert self._watcher is not None
        for key, each in module._parameters.items():
            name, value = self._watcher.name_of(each, self.trained), state.get(prefix + key)
            if name is not None and isinstance(value, torch.Tensor) and value.shape == self._shapes[name]:
                self.loaded[name] = values_of(value).to(self.device, self.trained[name].dtype, copy=True)


def _mark(tensor: torch.Tensor) -> tuple[int, bytes]:
    """Returns a number that changes with the address and version of ``tensor``, and a few of its elements."""
    values = values_of(tensor)
    flat = values.view(-1) if values.is_contiguous() else values[(0,) * (values.dim() - 1)]
    probes = flat[:: len(flat) // _PROBES + 1].cpu().double().numpy().tobytes()
    return values.data_ptr() + (0 if tensor.is_inference() else tensor._version), probes


def _equal(now: torch.Tensor, then: torch.Tensor | None) -> bool:
    if then is None or (now.shape, now.dtype, now.device) != (then.shape, then.dtype, then.device):
        return False
    return torch.equal(now, then) or bool(((now == then) | (now.isnan() & then.isnan())).all())
