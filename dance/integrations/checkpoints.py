"""The *rank file* in a checkpoint: the state that differs between ranks, which the trainer's files lack."""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypedDict

import numpy as np
import torch
from torch.amp.grad_scaler import GradScaler

from dance.base.files import write_atomic
from dance.base.snapshot import rank_and_world, unwrap_snapshot
from dance.distributed.groups.model_tensors import get_local_values
from dance.integrations import sharded
from dance.integrations.division import find_first_answer
from dance.integrations.patching import warn
from dance.integrations.run import Run
from dance.local_sgd.ignored import find_ignored
from dance.state.optimizer_states import Stateful
from dance.synchronous.training_state import list_params

_MAX_COUNTER_NUMEL = 1 << 16  # larger integer buffers are quantized weights, which do not change


@dataclass(kw_only=True)
class TrainerParts:
    """The objects of a trainer whose state may differ between ranks.

    Attributes:
        others: Schedulers, and whatever else the program has registered.
        trainer_saves_optimizers: Whether the trainer's checkpoint holds the state of the whole optimizers.
    """

    optimizers: Sequence[torch.optim.Optimizer]
    scaler: GradScaler | None
    others: Sequence[Stateful]
    trainer_saves_optimizers: bool = True


class RankState(TypedDict, total=False):
    """The content of a rank's file. The last three entries are only for local SGD."""

    kind: str  # the method and the number of ranks
    steps: int
    divides_data: bool  # as in `Division`; missing up to version 0.6
    states: list[dict[str, Any]]  # a snapshot of the compression for each model
    optimizers: list[dict[str, Any]]
    scaler: dict[str, Any] | None
    others: list[torch.Tensor]  # as bytes
    tensors: dict[str, torch.Tensor]  # those of the models that differ between ranks


def collect_rank_state(run: Run, parts: TrainerParts, *, timeout_s: float | None = None) -> RankState:
    """Returns the content of this rank's file; ``timeout_s`` replaces the usual wait for a message.

    That message is an average of local SGD that is still in flight.
    """
    divides_data = run.own_data is False or run.division.divides
    rank_state = RankState(kind=_describe_kind(run), steps=run.steps, divides_data=divides_data)
    if run.is_local or not parts.trainer_saves_optimizers:
        rank_state["optimizers"] = [sharded.save_optimizer_state(optimizer) for optimizer in parts.optimizers]
    if not run.is_local:
        rank_state["states"] = [unwrap_snapshot(state.state_dict()) for state in run.states]
        return rank_state

    if timeout_s is None:
        timeout_s = run.averaging.message_timeout_s()
    rank_state["states"] = [unwrap_snapshot(local.state_dict(timeout_s=timeout_s)) for local in run.states]
    rank_state["scaler"] = None if parts.scaler is None else parts.scaler.state_dict()
    rank_state["others"] = [_save_to_bytes(stateful) for stateful in parts.others]
    rank_state["tensors"] = {}
    for index, local in enumerate(run.states):
        # With swapped weights, the program decides whether it resumes from them or swaps them out first.
        has_own_weights = run.averaging.may_differ(local) and not local.has_swapped_weights()
        tensors = _list_tensors(run, index, parts, with_weights=has_own_weights and run.members is None)
        for key, tensor in tensors.items():
            rank_state["tensors"][key] = tensor.clone()
    return rank_state


def resume(run: Run, rank_state: RankState | None, path: str | Path, parts: TrainerParts) -> None:
    """Loads ``rank_state`` if all ranks have one of the same step, and else warns; all ranks call it.

    It was read from ``path``, and is None if that is missing. Raises ValueError instead of the warning if
    only these files hold the state of the optimizer.
    """
    positions = run.gather(_find_position(run, rank_state))
    lacking_ranks = []
    for rank, position in enumerate(positions):
        # A file of another step is left from an earlier checkpoint, or was saved in an emergency.
        is_of_other_step = positions[0] is not None and position != positions[0]
        if position is None or is_of_other_step:
            lacking_ranks.append(str(rank))
    if rank_state is not None and not lacking_ranks:
        _load(run, rank_state, parts)
    else:
        subject = "every rank" if len(lacking_ranks) == len(positions) else f"rank {', '.join(lacking_ranks)}"
        fault = f"{subject} lacks its own state for {_describe_kind(run)} at this step (here: {path})"
        if not parts.trainer_saves_optimizers:
            raise ValueError(
                f"attach: {fault}, which holds its shard of the optimizer; resume with the same ranks and "
                "files, or load only the model"
            )
        warn(
            f"{fault}. The run resumes from the checkpoint's model and optimizer with zero residuals, so it "
            "will differ from an uninterrupted one"
        )
    run.division.note_resume(gather_division_record(run, rank_state))
    run.note_resume(parts.scaler)  # the loaded weights must not count as changes


def gather_division_record(run: Run, rank_state: RankState | None) -> bool | None:
    """Returns ``divides_data`` of the first rank whose file has it; all ranks call it."""
    record = None if rank_state is None else rank_state.get("divides_data")
    return find_first_answer(run.gather(record))


def _find_position(run: Run, rank_state: RankState | None) -> list[object] | None:
    """Returns the step and the rounds at which ``rank_state`` was saved; None if it does not fit ``run``."""
    if rank_state is None or rank_state["kind"] != _describe_kind(run):
        return None
    snapshots = rank_state["states"]
    if len(snapshots) != len(run.states):
        return None
    # Only local SGD has these keys: the number of its round, and the steps since that began.
    rounds = [[snapshot.get("round"), snapshot.get("since")] for snapshot in snapshots]
    return [rank_state.get("steps", 0), rounds]


def _load(run: Run, rank_state: RankState, parts: TrainerParts) -> None:
    """Loads ``rank_state`` into the models, their compression and the trainer's ``parts``."""
    saved_tensors = rank_state.get("tensors", {})
    # The tensors come first, because the states inspect the model's weights when they are loaded.
    for index in range(len(run.models)):
        for key, tensor in _list_tensors(run, index, parts, with_weights=True).items():
            if key in saved_tensors:
                tensor.copy_(saved_tensors[key])
    run.load_states(rank_state["states"])
    if "optimizers" in rank_state:
        for optimizer, optimizer_state in zip(parts.optimizers, rank_state["optimizers"], strict=True):
            sharded.load_optimizer_state(optimizer, optimizer_state)
    scaler_state = rank_state.get("scaler")
    if parts.scaler is not None and scaler_state:
        parts.scaler.load_state_dict(scaler_state)
    saved_others = rank_state.get("others", [])
    if len(saved_others) == len(parts.others):
        for stateful, data in zip(parts.others, saved_others, strict=True):
            _load_from_bytes(stateful, data)


def _save_to_bytes(stateful: Stateful) -> torch.Tensor:
    """Saves a state by itself, so that a type which cannot be loaded safely spoils nothing else."""
    file = io.BytesIO()
    torch.save(stateful.state_dict(), file)
    return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def _load_from_bytes(stateful: Stateful, data: torch.Tensor) -> None:
    """Loads a result of `_save_to_bytes`; warns and skips it if it holds unsafe types."""
    file = io.BytesIO(np.from_dlpack(data).tobytes())
    try:
        stateful.load_state_dict(torch.load(file, map_location="cpu", weights_only=True))
    except pickle.UnpicklingError:
        warn(
            f"the state of a {type(stateful).__name__} holds more than tensors and plain values, so all "
            "ranks resume with that of rank 0; torch.serialization.add_safe_globals allows its types"
        )


def _list_tensors(
    run: Run, index: int, parts: TrainerParts, *, with_weights: bool
) -> dict[str, torch.Tensor]:
    """Returns the tensors of model ``index`` that may differ between ranks, by their keys in the file.

    These are its small integer buffers, such as counters, and what DDP is told to ignore; neither is
    averaged. ``with_weights`` adds the trained parameters and the floating-point buffers.
    """
    model = run.models[index]
    saved_names = model.state_dict().keys()
    tensors = find_ignored(model)
    for name, buffer in model.named_buffers():
        # The wrapper of activation checkpointing omits its prefix from the keys of `state_dict`.
        is_persistent = name in saved_names or name.replace("_checkpoint_wrapped_module.", "") in saved_names
        may_differ = with_weights if buffer.is_floating_point() else buffer.numel() <= _MAX_COUNTER_NUMEL
        if is_persistent and may_differ:
            tensors[name] = buffer
    if with_weights:
        optimized_params = set()
        for optimizer in parts.optimizers:
            optimized_params.update(list_params(optimizer))
        for name, param in model.named_parameters():
            is_trained = param.requires_grad or param in optimized_params
            if is_trained:
                tensors[name] = param
    tensors_by_key = {}
    for name, tensor in tensors.items():
        key = f"{index}.{name}".replace("_orig_mod.", "")  # the same with and without torch.compile
        tensors_by_key[key] = get_local_values(tensor)  # detached; this rank's shard if it is sharded
    return tensors_by_key


def _describe_kind(run: Run) -> str:
    """Returns the method and the number of ranks in words; a file fits only a run of the same kind."""
    method = "local SGD" if run.is_local else "gradients"
    _, world = rank_and_world()
    return f"{method}, {world} ranks"


def save_in(folder: str, run: Run, parts: TrainerParts) -> None:
    """Writes this rank's file into the ``folder`` of a checkpoint."""
    if not run.states:
        return
    rank, _ = rank_and_world()
    path = _rank_file(folder, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    file = io.BytesIO()
    torch.save(collect_rank_state(run, parts), file)
    write_atomic(path, file.getbuffer())  # type: ignore[arg-type]


def resume_from(folder: str, run: Run, parts: TrainerParts) -> None:
    """Loads this rank's file from the ``folder`` of a checkpoint; all ranks call it."""
    if not run.states:
        return
    rank, _ = rank_and_world()
    path = _rank_file(folder, rank)
    resume(run, read_from(folder), path, parts)


def read_from(folder: str | Path, *, mmap: bool = False) -> RankState | None:
    """Returns this rank's file in the ``folder`` of a checkpoint, if any; ``mmap`` reads no tensors yet."""
    rank, _ = rank_and_world()
    path = _rank_file(folder, rank)
    if not path.is_file():
        return None
    rank_state: RankState = torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)
    return rank_state


def remove_old(latest_folder: Path, limit: int | None, best_number: int | None = None) -> None:
    """Keeps this rank's files in only ``limit`` checkpoints, among them the latest and the best.

    Trainers remove checkpoints only at rank 0. So this removes the files in folders that rank 0 cannot see.
    """
    rank, _ = rank_and_world()
    if limit is None or limit <= 0 or rank == 0:
        return
    prefix = latest_folder.name.rstrip("0123456789")
    folders_by_number = {}
    for folder in latest_folder.parent.glob(f"{prefix}*"):
        suffix = folder.name.removeprefix(prefix)
        if suffix.isdecimal():
            folders_by_number[int(suffix)] = folder
    kept_folders = {latest_folder}
    if best_number in folders_by_number:
        kept_folders.add(folders_by_number[best_number])
    for _, folder in sorted(folders_by_number.items(), reverse=True):
        if folder in kept_folders or not _rank_file(folder, rank).exists():
            continue
        if len(kept_folders) < limit:
            kept_folders.add(folder)
        elif not _rank_file(folder, 0).exists():
            _remove_files(folder, rank)


def _remove_files(folder: Path, rank: int) -> None:
    """Removes the files of ``rank`` from a checkpoint, and its ``folder`` if that is then empty."""
    _rank_file(folder, rank).unlink(missing_ok=True)
    (folder / f"rng_state_{rank}.pth").unlink(missing_ok=True)  # of transformers
    (folder / f"random_states_{rank}.pkl").unlink(missing_ok=True)  # of Accelerate
    with suppress(OSError):  # it still holds files of others
        folder.rmdir()


def _rank_file(folder: str | Path, rank: int) -> Path:
    """Returns the path of the file of ``rank`` in the checkpoint ``folder``."""
    return Path(folder) / f"dance_rank{rank}.pt"
