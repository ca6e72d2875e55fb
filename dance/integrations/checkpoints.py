"""Each rank's own file in a checkpoint: the state that differs between ranks, which the trainer's lacks."""

from __future__ import annotations

import io
import pickle
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from dance.base.files import write_atomic
from dance.base.snapshot import rank_and_world, restored
from dance.distributed.model_tensors import values_of
from dance.integrations import sharded
from dance.integrations.patching import warn
from dance.integrations.run import Run

_COUNTER_NUMEL = 1 << 16  # larger integer buffers are quantized weights, which do not change


@dataclass
class Parts:
    """The objects of a trainer whose state may differ between ranks.

    Attributes:
        others: Schedulers, and whatever else has ``state_dict`` and ``load_state_dict``.
        has_optimizers: Whether the trainer's own checkpoint holds the state of the whole optimizers.
    """

    optimizers: Sequence[Any]
    scaler: Any
    others: Sequence[Any]
    has_optimizers: bool = True


def own_state(run: Run, parts: Parts) -> dict[str, Any]:
    """Returns the content of this rank's file."""
    own: dict[str, Any] = {"kind": _kind(run), "steps": run.steps}
    own["states"] = [restored(each.state_dict()) for each in run.states]
    if run.is_local or not parts.has_optimizers:
        own["optimizers"] = [sharded.optimizer_state(each) for each in parts.optimizers]
    if run.is_local:
        own["scaler"] = None if parts.scaler is None else parts.scaler.state_dict()
        own["others"] = [_as_bytes(each.state_dict()) for each in parts.others]
        tensors = _tensors(run, parts, weights=not run.in_sync and run.members is None)
        own["tensors"] = {name: each.clone() for name, each in tensors.items()}
    return own


def resume(run: Run, own: Mapping[str, Any] | None, path: object, parts: Parts) -> None:
    """Loads a result of `own_state` if every rank has its own; ``own`` is None if this one has not."""
    fits = own is not None and own["kind"] == _kind(run) and len(own["states"]) == len(run.states)
    saved_at = [each["at"] for each in run.gather({"at": own.get("steps", 0) if own and fits else None})]
    # A file of another step is left from an earlier checkpoint in the same place.
    lacking = [str(rank) for rank, at in enumerate(saved_at) if at is None or saved_at[0] not in (at, None)]
    if own is not None and not lacking:
        _load(run, own, parts)
    else:
        who = "every rank" if len(lacking) == len(saved_at) else f"rank {', '.join(lacking)}"
        text = f"{who} lacks its own state for {_kind(run)} (here: {path})"
        if not parts.has_optimizers:
            raise ValueError(
                f"attach: {text}, which holds its shard of the optimizer; resume with the same ranks and "
                "files, or load only the model"
            )
        warn(
            f"{text}. The run resumes from the checkpoint's model and optimizer with zero residuals, so it "
            "will differ from an uninterrupted one"
        )
    run.resumed(parts.scaler)


def _load(run: Run, own: Mapping[str, Any], parts: Parts) -> None:
    tensors = _tensors(run, parts, weights=True)
    for name in own.get("tensors", {}).keys() & tensors.keys():  # first: the states compare the weights
        tensors[name].copy_(own["tensors"][name])
    for state, saved in zip(run.states, own["states"], strict=True):
        state.load_state_dict(saved)
    if "optimizers" in own:
        for optimizer, saved in zip(parts.optimizers, own["optimizers"], strict=True):
            sharded.load_optimizer_state(optimizer, saved)
    if parts.scaler is not None and own.get("scaler"):
        parts.scaler.load_state_dict(own["scaler"])
    if len(own.get("others", ())) == len(parts.others):
        for each, data in zip(parts.others, own.get("others", ()), strict=True):
            _load_bytes(each, data)


def _load_bytes(owner: Any, data: torch.Tensor) -> None:
    """Loads a result of `_as_bytes` into ``owner``."""
    file = io.BytesIO(np.from_dlpack(data).tobytes())
    try:
        owner.load_state_dict(torch.load(file, map_location="cpu", weights_only=True))
    except pickle.UnpicklingError:
        warn(
            f"the state of a {type(owner).__name__} holds more than tensors and plain values, so all ranks "
            "resume with that of rank 0; torch.serialization.add_safe_globals allows its types"
        )


def _tensors(run: Run, parts: Parts, *, weights: bool) -> dict[str, torch.Tensor]:
    """Returns the buffers that local SGD does not average, and with ``weights`` all that it does."""
    stepped = {p for each in parts.optimizers for group in each.param_groups for p in group["params"]}
    found = {}
    for index, model in enumerate(run.models):
        persistent = model.state_dict().keys()
        for name, each in model.named_buffers():
            is_own = weights if each.is_floating_point() else each.numel() <= _COUNTER_NUMEL
            if is_own and (
                name in persistent or name.replace("_checkpoint_wrapped_module.", "") in persistent
            ):
                found[f"{index}.{name}"] = each
        for name, each in model.named_parameters() if weights else ():
            if each.requires_grad or each in stepped:
                found[f"{index}.{name}"] = each
    return {name.replace("_orig_mod.", ""): values_of(each) for name, each in found.items()}


def _kind(run: Run) -> str:
    return f"{'local SGD' if run.is_local else 'gradients'}, {rank_and_world()[1]} ranks"


def _as_bytes(state: Any) -> torch.Tensor:
    """Saves ``state`` by itself, so that a type which cannot be loaded safely spoils nothing else."""
    data = io.BytesIO()
    torch.save(state, data)
    return torch.frombuffer(data.getbuffer(), dtype=torch.uint8)


def save_in(folder: str, run: Run, parts: Parts) -> None:
    """Writes this rank's file into the ``folder`` of a checkpoint."""
    if run.states:
        path, data = _own_file(folder), io.BytesIO()
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.save(own_state(run, parts), data)
        write_atomic(path, data.getbuffer())  # type: ignore[arg-type]


def resume_from(folder: str, run: Run, parts: Parts) -> None:
    """Loads this rank's file from the ``folder`` of a checkpoint; all ranks call it."""
    if run.states:
        path = _own_file(folder)
        own = torch.load(path, map_location="cpu", weights_only=True) if path.is_file() else None
        resume(run, own, path, parts)


def remove_old(latest: Path, limit: int | None, best: int | None = None) -> None:
    """Keeps this rank's files in ``limit`` checkpoints beside ``latest``, and in that with number ``best``.

    Trainers remove checkpoints only at rank 0. So this removes the files in folders that rank 0 cannot see.
    """
    if not limit or limit < 0 or not (rank := rank_and_world()[0]):
        return
    stem = latest.name.rstrip("0123456789")
    numbered = (
        each for each in latest.parent.glob(f"{stem}*") if re.fullmatch(r"\d+", each.name[len(stem) :])
    )
    folders = sorted(numbered, key=lambda each: int(each.name[len(stem) :]), reverse=True)
    kept = {latest} | {each for each in folders if each.name == f"{stem}{best}"}
    for folder in (each for each in folders if each not in kept and _own_file(each).exists()):
        if len(kept) < limit:
            kept.add(folder)
        elif not _own_file(folder, 0).exists():
            for name in (_own_file(folder).name, f"rng_state_{rank}.pth", f"random_states_{rank}.pkl"):
                (folder / name).unlink(missing_ok=True)
            with suppress(OSError):  # it still holds files of others
                folder.rmdir()


def _own_file(folder: str | Path, rank: int | None = None) -> Path:
    return Path(folder) / f"dance_rank{rank_and_world()[0] if rank is None else rank}.pt"
