"""`Attachment`: the logic that all adapters share, from wrapping a model to each rank's checkpoint."""

from __future__ import annotations

import inspect
import io
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import get_close_matches
from functools import wraps
from pathlib import Path
from types import MethodType
from typing import Any

import torch
import torch.distributed as dist

import dance.ddp
from dance.base.files import write_atomic
from dance.base.snapshot import rank_and_world, restored
from dance.ddp import CompressionState
from dance.ddp.parameters import ddp_in
from dance.distributed.model_tensors import ModelTensors
from dance.distributed.toolkit import gather_over, gather_settings
from dance.local_sgd import LocalSGD
from dance.local_sgd.limits import Limits, as_codec, check_arguments


class Attachment:
    """The compression state of one trainer, as returned by `dance.integrations.attach`.

    Attributes:
        states: For each model that is trained, its `dance.local_sgd.LocalSGD` or
            `dance.ddp.CompressionState`; empty until the trainer has prepared its models, and in a single
            process.
    """

    def __init__(self, codec: Any, every: Any, options: Mapping[str, Any]) -> None:
        self.is_local = every is not None
        kind, other = (LocalSGD, CompressionState) if self.is_local else (CompressionState, LocalSGD)
        known = inspect.signature(kind).parameters.keys() - {"parameters"}
        for name in options.keys() - known:
            remedy = f"there are {', '.join(get_close_matches(name, known) or sorted(known))}"
            if name in inspect.signature(other).parameters:
                remedy = "it is for gradients, so leave every out" if self.is_local else "it needs every=..."
            raise ValueError(f"attach: unknown option {name!r}; {remedy}")
        if "members" in options:
            raise ValueError(
                "attach: a trainer's process group cannot lose a rank, so it takes no members; restart with "
                "torchrun --max-restarts and resume from the last checkpoint"
            )
        self._options = {**options, **({} if codec is None else {"codec": codec})}
        # Report invalid options now, not after the data has been prepared.
        if self.is_local:
            self._options["every"] = every
            given = self._options.get
            as_codec(codec)
            limits = Limits.of(
                given("steps", 1 if every == "auto" else None),
                given("deadline"),
                given("budget"),
                time.time(),
            )
            check_arguments(
                every,
                given("delay"),
                given("decay"),
                given("outer_optimizer"),
                given("feedback", True),
                limits,
            )
        else:
            CompressionState(**self._options)
        self.states: list[Any] = []
        self._device = torch.device("cpu")
        self._start_nbytes = 0
        self._scale: float | None = None
        self._ahead: dict[Any, set[Any]] = {}  # by state: optimizers that have stepped within an open step

    @property
    def bytes_sent(self) -> int:
        """Bytes of models and gradients that this rank has sent, startup included."""
        if self.is_local:
            return sum(each.bytes_sent for each in self.states)
        return self._start_nbytes + sum(int(each.stats()["bytes_sent"]) for each in self.states)

    @property
    def done(self) -> bool:
        """Whether local SGD has reached its ``deadline`` or its ``steps``; the same at all ranks."""
        return self.is_local and any(each.done for each in self.states)

    def sync(self) -> None:
        """Under local SGD, averages the ranks' models if they differ; all ranks call it."""
        for each in self.states if self.is_local else ():
            if self._ahead.pop(each, None) or not each.in_sync:
                each.sync()

    def _clear(self) -> None:
        self.states, self._start_nbytes, self._scale, self._ahead = [], 0, None, {}

    def _add(self, model: torch.nn.Module, steps: int | None = None) -> Any:
        """Starts compression for ``model``, which is in DDP unless under local SGD; returns its state."""
        self._device = next(model.parameters()).device
        state: Any
        if not self.is_local:
            ddp = ddp_in(model)
            found = ModelTensors.of("attach", ddp.module).without(ddp.parameters_to_ignore)
            kinds = found.trained, found.frozen, found.buffers
            levels = self._options.get("hierarchical", True)
            self._start_nbytes += sum(found.synchronize(*kinds, group=ddp.process_group, hierarchical=levels))
            state = dance.ddp.attach(ddp, **self._options)
        elif any(isinstance(each, torch.nn.SyncBatchNorm) for each in model.modules()):
            raise ValueError(
                "attach: SyncBatchNorm makes all ranks communicate in every step; use BatchNorm, whose "
                "statistics local SGD averages"
            )
        else:
            known = {"steps": steps} if steps and self._options["every"] == "auto" else {}
            state = LocalSGD(model, **{"lockstep": True, **known, **self._options})
        self.states.append(state)
        return state

    def _stepped(self, scaler: Any, states: Iterable[Any] | None = None) -> None:
        """Ends an optimizer step, skipped or not, of ``states`` (None: all); ``scaler`` is a GradScaler."""
        if self.is_local:
            for each in self.states if states is None else states:
                each.step()
        elif scaler is not None:
            scale = scaler.get_scale()
            if self._scale not in (None, scale):
                for each in self.states:
                    each.rescale(scale / self._scale)
            self._scale = scale

    def _own_state(self, optimizers: Sequence[Any], scaler: Any) -> dict[str, Any]:
        """Returns the state that differs between ranks, which the trainer's checkpoint lacks."""
        own = {"kind": self._kind(), "states": [restored(each.state_dict()) for each in self.states]}
        if self.is_local:
            own["optimizers"] = [each.state_dict() for each in optimizers]
            own["scaler"] = None if scaler is None else scaler.state_dict()  # type: ignore[assignment]
        return own

    def _kind(self) -> str:
        return f"{'local SGD' if self.is_local else 'gradients'}, {rank_and_world()[1]} ranks"

    def _resume(
        self, own: Mapping[str, Any] | None, path: object, optimizers: Sequence[Any], scaler: Any
    ) -> None:
        """Loads a result of `_own_state` if every rank has its own; ``own`` is None if this one has not."""
        self._ahead = {}
        fits = own is not None and own["kind"] == self._kind() and len(own["states"]) == len(self.states)
        given = gather_settings({"fits": fits}, gather_over(None, self._device))
        if own is None or not fits or given is not None:
            lacking = [str(rank) for rank, each in enumerate(given or ()) if not each["fits"]]
            warnings.warn(
                f"attach: {'rank ' + ', '.join(lacking) if lacking else 'every rank'} lacks its own state "
                f"for {self._kind()} (here: {path}). The run resumes from the checkpoint's model and "
                "optimizer with zero residuals, so it will differ from an uninterrupted one",
                stacklevel=2,
            )
            return
        for state, saved in zip(self.states, own["states"], strict=True):
            state.load_state_dict(saved)
        if self.is_local:
            for optimizer, saved in zip(optimizers, own["optimizers"], strict=True):
                optimizer.load_state_dict(saved)
            if scaler is not None and own["scaler"]:
                scaler.load_state_dict(own["scaler"])
        self._scale = None if scaler is None else scaler.get_scale()

    def _save_in(self, folder: str, optimizers: Sequence[Any], scaler: Any) -> None:
        if self.states:
            path, data = _own_file(folder), io.BytesIO()
            path.parent.mkdir(parents=True, exist_ok=True)
            torch.save(self._own_state(optimizers, scaler), data)
            write_atomic(path, data.getbuffer())  # type: ignore[arg-type]

    def _resume_from(self, folder: str, optimizers: Sequence[Any], scaler: Any) -> None:
        if self.states:
            path = _own_file(folder)
            own = torch.load(path, map_location="cpu", weights_only=True) if path.is_file() else None
            self._resume(own, path, optimizers, scaler)


def _own_file(folder: str) -> Path:
    return Path(folder) / f"dance_rank{dist.get_rank()}.pt"


def around(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Returns a decorator that replaces the method ``name`` of the object ``owner``.

    The decorated function gets the original method and the arguments. Trainers lack callbacks for some of
    these events, and a subclass could not be combined with the user's own.
    """
    former = getattr(owner, name)

    def replace(function: Callable[..., Any]) -> None:
        @wraps(getattr(former, "__func__", former))
        def method(_: Any, *args: Any, **options: Any) -> Any:
            return function(former, *args, **options)

        setattr(owner, name, MethodType(method, owner))

    return replace


def sync_before(owner: Any, names: Iterable[str], attachment: Attachment) -> None:
    """Makes the models of all ranks equal whenever one of the methods ``names`` of ``owner`` is called."""

    def synced(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
        attachment.sync()
        return former(*args, **options)

    for name in names:
        around(owner, name)(synced)
