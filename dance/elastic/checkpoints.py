"""`Checkpoints`: saves the state of a training run, and resumes it with any world size.

For each checkpoint, every rank writes a manifest that names the file of each part's state by its digest. A
part of the class `HasRankState` has a different state at each rank, such as its residuals. The nodes of a
part with ``members`` may leave and join, and therefore save without collectives.
"""

from __future__ import annotations

import os
import socket
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypedDict, cast

import torch

from dance.base.files import explain_write_errors, make_folder
from dance.base.packing import pack, unpack
from dance.base.snapshot import AllRanks, HasRankState, rank_and_world, unwrap_snapshot
from dance.base.store import gather_checkpoint_parts, hash_bytes
from dance.distributed.engine.group import get_group_and_state
from dance.distributed.groups.settings_check import GroupGather, gather_settings
from dance.distributed.members import find_world
from dance.elastic.files import STORE, Manifest, StateFile, fetch_states, read_manifests, write_states
from dance.elastic.gaps import choose_manifest, compute_priority, is_complete, lacks_shards, warn_of_gaps
from dance.elastic.shards import (
    extract_shards,
    has_pieces,
    reshard_states,
    restore_container_types,
)
from dance.errors import DanceError
from dance.state.optimizer_states import load_state, save_state

_RANDOM = "random"  # the name of the part with torch's global random state


class _SaveNotice(TypedDict):
    """What the ranks tell each other before they write."""

    step: int
    files: dict[str, str]  # the digest of each part's state
    at: str  # the id of the rank's folder
    run: str  # the id of the run; rank 0's counts


class Checkpoints:
    """Saves and loads the state of a training run, for any world size.

    All ranks create it with the same names, and call `resume` and `save` together. With an unchanged world
    size each rank resumes bit-exactly. With another, ranks take the states of former ranks in turn, tensors
    are resharded, and the total residual is preserved. If a part has ``members``, each node saves and resumes
    independently, in ``path``/node-NUMBER, and all continue from the most advanced model.

    Derive each batch from the step and the rank, so that a repeated step sees the same data. Outside of DDP,
    pass a policy as a part too; `dance.distributed.policy` returns the one behind "auto". Save a `LocalSGD`
    with ``members`` when its ``step`` returns True. Of a run of `dance.attach` with ``members``, only the
    first rank of each machine keeps its random state. With local folders, the FSDP2 shards of a lost machine
    are lost.

    Args:
        path: A shared folder, or a local one at each machine: ranks send each other missing files, with
            checksums and without pickle.
        keep: The number of complete checkpoints to keep. Those that this run does not continue are never
            deleted: the first `save` moves them into a sub-folder, with a warning.
        **parts: Objects with ``state_dict`` and ``load_state_dict``: modules (also of FSDP2), optimizers,
            schedulers, `LocalSGD`, and the results of `dance.ddp.attach` and `dance.fsdp.attach`; also
            ``torch.Generator``. PyTorch's global random state is always saved.

    Raises:
        ValueError: ``keep`` is below 1, there are no parts, or one is of another kind.

    Example::

        saved = dance.elastic.Checkpoints("checkpoints", model=model, optimizer=optimizer, compression=state)
        for step in range(saved.resume(), steps):
            ...
            if (step + 1) % 100 == 0:
                saved.save(step + 1)
    """

    def __init__(self, path: str | os.PathLike[str], *, keep: int = 2, **parts: Any) -> None:
        if isinstance(keep, bool) or not isinstance(keep, int) or keep < 1:
            raise ValueError(f"Checkpoints: expected to keep at least 1, got {keep!r}")
        _check_parts(parts)
        self._parts = {**parts, _RANDOM: _GlobalGenerators()}
        elastic_parts = [part for part in parts.values() if getattr(part, "members", None)]
        self._elastic_part: Any = elastic_parts[0] if elastic_parts else None
        self._path = Path(path).expanduser()
        self._folder = self._path
        if self._elastic_part is not None:
            self._folder = self._path / f"node-{self._elastic_part.members.node:04d}"
        self._keep = keep
        self._run_id = ""
        self._has_claimed_folder = False
        self._managed_steps: set[int] = set()  # those that this run continues or has saved, and may delete
        self._complete_steps: list[int] = []  # those that all ranks have saved
        self._partial_steps: list[int] = []  # later ones, which only some ranks could save

    def save(self, step: int) -> None:
        """Saves all parts. All ranks call it, between two steps.

        A rank that cannot write, for example to a full disk, warns and continues; its last checkpoint stays.

        Args:
            step: The number of steps done.

        Raises:
            ValueError: Ranks save different steps or parts, or a state holds a value that cannot be stored.
            DanceError: Checkpoints of another run cannot be moved aside.
        """
        if self._has_delegate():
            return
        rank, world = self._get_rank_and_world()
        states = {name: _extract_state(part) for name, part in self._parts.items()}
        contents = {name: pack(state, f"Checkpoints: {name}") for name, state in states.items()}
        digests = {name: hash_bytes(data) for name, data in contents.items()}
        notices = self._announce_save(step, digests)
        self._run_id = notices[0]["run"]
        if not self._has_claimed_folder:
            self._claim_folder()
        self._remove_outdated_steps(step)

        is_sharded = any(has_pieces(state) for state in states.values())
        distinct_names = [name for name in digests if len({notice["files"][name] for notice in notices}) > 1]
        manifest = Manifest(
            run=self._run_id,
            step=step,
            rank=rank,
            world=world,
            files=digests,
            sharded=is_sharded,
            pending=world > 1,
            distinct=distinct_names,
        )
        unique_contents = {name: contents[name] for name in _select_parts_to_write(notices, rank)}
        failure = None
        try:
            write_states(self._folder, manifest, unique_contents)
        except DanceError as error:
            failure = str(error)
        failures = [outcome["failure"] for outcome in self._all_gather({"failure": failure})]
        if failure is None:
            self._confirm_save(manifest)
        self._record_outcome(step, notices, failures)
        self._warn_of_failures(failures)

    def _confirm_save(self, manifest: Manifest) -> None:
        """Marks this rank's state as work that a restart must not discard."""
        if manifest["pending"]:
            manifest["pending"] = False
            with suppress(DanceError):  # the first manifest stays valid
                write_states(self._folder, manifest, {})
        if self._elastic_part is not None:
            self._elastic_part.members.record_checkpoint(manifest["step"])

    def _warn_of_failures(self, failures: Sequence[str | None]) -> None:
        """Warns at each rank that could not write, and at rank 0, whose log is the one that is read."""
        rank, world = self._get_rank_and_world()
        consequence = "no complete checkpoint is kept"
        if self._complete_steps:
            consequence = f"the checkpoint after step {self._complete_steps[-1]} stays"
        for failed_rank, failure in enumerate(failures):
            if failure and rank in (0, failed_rank):
                problem = f"rank {failed_rank} {failure}" if world > 1 else failure
                warnings.warn(f"Checkpoints: training continues, but {problem}; {consequence}", stacklevel=3)

    def _announce_save(self, step: int, digests: dict[str, str]) -> list[_SaveNotice]:
        """Returns the notices of all ranks. Raises ValueError unless they save the same step and parts."""
        run_id = self._run_id if self._run_id else _make_run_id()
        folder_id = _identify_folder(self._folder)
        notices = self._all_gather(_SaveNotice(step=step, files=digests, at=folder_id, run=run_id))
        if any(notice["step"] != step or notice["files"].keys() != digests.keys() for notice in notices):
            steps = "; ".join(f"rank {rank}: step {notice['step']}" for rank, notice in enumerate(notices))
            raise ValueError(
                f"Checkpoints: ranks save different steps or parts ({steps}); save the same at all"
            )
        return notices

    def _record_outcome(
        self, step: int, notices: Sequence[_SaveNotice], failures: Sequence[str | None]
    ) -> None:
        """Counts ``step`` as complete, or as partial if some folder has the whole state of a rank."""
        folder_ids = [notice["at"] for notice in notices]
        first_ranks = map(folder_ids.index, folder_ids)  # the other ranks of a folder rely on their files
        if not any(failures):
            self._complete_steps = self._append_step(self._complete_steps, step)
            self._partial_steps = []
        elif any(failures[rank] is None for rank in first_ranks):
            self._partial_steps = self._append_step(self._partial_steps, step)

    def _append_step(self, steps: Sequence[int], new_step: int) -> list[int]:
        """Returns the last ``keep`` of ``steps`` and ``new_step``."""
        other_steps = [step for step in steps if step != new_step]
        return [*other_steps, new_step][-self._keep :]

    def _remove_outdated_steps(self, new_step: int) -> None:
        """Deletes this run's checkpoints, except the last complete and partial ones, and ``new_step``."""
        self._managed_steps.add(new_step)
        outdated_steps = self._managed_steps - {*self._complete_steps, *self._partial_steps, new_step}
        for step in outdated_steps:
            STORE.remove(STORE.folder_path(self._folder, step))
        self._managed_steps -= outdated_steps

    def _claim_folder(self) -> None:
        """Moves the checkpoints that this run does not continue into a sub-folder. All ranks call it."""
        folders = STORE.list_folders(self._folder)
        foreign_steps = [step for step in folders if step not in self._managed_steps]
        self._all_gather({})  # all ranks have listed it before one changes the folder
        failure = None
        if foreign_steps:
            archive = self._folder / f"previous-{self._run_id}"
            steps = ", ".join(str(step) for step in foreign_steps)
            try:
                _move_folders([folders[step] for step in foreign_steps], archive)
                warnings.warn(
                    f"Checkpoints: this run does not continue those of step {steps}; "
                    f"they are now in {archive}",
                    stacklevel=3,
                )
            except DanceError as error:
                failure = f"Checkpoints: the folder holds checkpoints of another run, and {error}"
        for outcome in self._all_gather({"failure": failure}):
            if outcome["failure"]:
                raise DanceError(outcome["failure"])
        self._has_claimed_folder = True

    def resume(self) -> int:
        """Loads the newest intact checkpoint. All ranks call it.

        A damaged checkpoint is skipped with a warning.
        A rank whose own state is missing, as after a full disk, takes that of another, with a warning.

        Returns:
            The number of steps done; 0 without a checkpoint.

        Raises:
            ValueError: A state does not fit, such as that of another model, or the checkpoint lacks a part.
            DanceError: The folder cannot be created.
        """
        if self._has_delegate():
            return 0
        make_folder(self._folder)
        self._has_claimed_folder = False
        self._managed_steps = set()
        root, local_manifests = self._read_local_manifests()
        checkpoints = self._gather_checkpoints(local_manifests)
        proposals = self._all_gather({"run": _make_run_id()})

        loaded_manifests = None
        for manifests in checkpoints:
            if self._try_to_load(root, manifests, is_last=manifests is checkpoints[-1]):
                loaded_manifests = manifests
                break
        self._run_id = proposals[0]["run"]
        self._partial_steps = []
        self._complete_steps = []
        if loaded_manifests is None:
            part = self._elastic_part
            if part is not None and part.members.expects_checkpoint():
                part.rejoin(part.state_dict())
            return 0
        step = loaded_manifests[0]["step"]
        # A checkpoint with parts that were not loaded holds more than the next ones will, so it must stay.
        if all(manifest["files"].keys() <= self._parts.keys() for manifest in loaded_manifests):
            self._adopt_checkpoints(checkpoints, step)
        return step

    def _read_local_manifests(self) -> tuple[Path, list[Manifest]]:
        """Returns the folder that this rank resumes from, and the manifests in it."""
        manifests = read_manifests(self._folder)
        if manifests or self._elastic_part is None:
            return self._folder, manifests
        # Nodes that began together have saved as ranks. Each takes its own state, as a world of one.
        for manifest in read_manifests(self._path):
            if manifest["rank"] == self._elastic_part.members.node:
                manifest["rank"] = 0
                manifest["world"] = 1
                manifests.append(manifest)
        return self._path, manifests

    def _gather_checkpoints(self, local_manifests: list[Manifest]) -> list[list[Manifest]]:
        """Returns the manifests of each checkpoint that any rank sees, in the order to try them."""
        parts = gather_checkpoint_parts(local_manifests, self._all_gather)
        checkpoints = [list(manifests_by_rank.values()) for manifests_by_rank in parts.values()]
        return sorted(checkpoints, key=compute_priority, reverse=True)

    def _adopt_checkpoints(self, checkpoints: list[list[Manifest]], last_step: int) -> None:
        """Makes the checkpoints up to ``last_step``, and folders without any manifest, those of this run."""
        complete_steps = {manifests[0]["step"] for manifests in checkpoints if is_complete(manifests)}
        earlier_steps = sorted(step for step in complete_steps if step <= last_step)
        self._complete_steps = earlier_steps[-self._keep :]
        if last_step not in complete_steps:
            self._partial_steps = [last_step]
        for step, folder in STORE.list_folders(self._folder).items():
            if step <= last_step or not STORE.list_ranks(folder):
                self._managed_steps.add(step)

    def _try_to_load(self, root: Path, manifests: Sequence[Manifest], *, is_last: bool) -> bool:
        """Loads the checkpoint of ``manifests``. Returns False if a file is missing at all ranks.

        So it does for missing shards, but in the last checkpoint those raise ValueError.
        """
        rank, world = self._get_rank_and_world()
        manifest = choose_manifest(manifests, rank, world)
        self._check_has_all_parts(manifest)
        names = list(self._parts)
        files: set[StateFile] = set()
        for name in names:
            sources = manifests if self._needs_all_states(name, manifest, manifests) else [manifest]
            files.update(StateFile(name, source["files"][name]) for source in sources)

        step = manifest["step"]
        contents = fetch_states(STORE.folder_path(root, step), files, rank, self._all_gather)
        if contents is None:
            if rank == 0:
                warnings.warn(f"Checkpoints: step {step} is damaged; trying another", stacklevel=3)
            return False
        if not is_last and lacks_shards(manifests, names, contents):
            if rank == 0:
                warnings.warn(
                    f"Checkpoints: step {step} lacks the shards of a rank; trying another", stacklevel=3
                )
            return False
        if rank == 0:
            warn_of_gaps(manifests)
        if self._elastic_part is not None:
            self._elastic_part.members.record_checkpoint(step)
        # The elastic part comes last: it may replace the model with that of another node.
        names.sort(key=lambda name: self._parts[name] is self._elastic_part)
        for name in names:
            self._load_part(name, manifest, manifests, contents)
        return True

    def _needs_all_states(self, name: str, manifest: Manifest, manifests: Sequence[Manifest]) -> bool:
        """Returns whether a part may need resharding, and so the states of all former ranks."""
        _, world = self._get_rank_and_world()
        if is_complete(manifests) and len(manifests) == world:
            return False
        return isinstance(self._parts[name], HasRankState) or manifest["sharded"]

    def _load_part(
        self,
        name: str,
        manifest: Manifest,
        manifests: Sequence[Manifest],
        contents: Mapping[StateFile, bytearray],
    ) -> None:
        """Loads one part. Of the checkpoint's ``manifests``, this rank continues ``manifest``."""

        def read_state(source: Manifest) -> Any:
            return unpack(contents[StateFile(name, source["files"][name])])

        part = self._parts[name]
        state = read_state(manifest)
        needs_all_states = self._needs_all_states(name, manifest, manifests)
        if isinstance(part, (_GlobalGenerators, torch.Generator)):
            # A new rank must not repeat another's random numbers, unless all ranks share one state.
            rank, world = self._get_rank_and_world()
            digests = {source["files"][name] for source in manifests}
            is_heir = manifest["rank"] == rank if manifest["world"] == world else rank < len(manifests)
            if is_heir or (len(digests) == 1 and name not in manifest["distinct"]):
                part.set_state(state)
        elif part is self._elastic_part:
            part.rejoin(state)
        elif isinstance(part, HasRankState) and needs_all_states:
            states = [read_state(source) for source in manifests]
            _renumber_ranks(states)
            part.load_state_dict({"ranks": states})
        elif has_pieces(state):  # shards of DTensors
            states = [state]
            if needs_all_states:
                states += [read_state(source) for source in manifests if source is not manifest]
            load_state(part, reshard_states(states, part))
        else:
            _load_plain_state(part, state)

    def _check_has_all_parts(self, manifest: Manifest) -> None:
        """Raises ValueError if a checkpoint lacks a part, which would start anew beside the trained ones."""
        missing_names = [name for name in self._parts if name not in manifest["files"]]
        extra_names = [name for name in manifest["files"] if name not in self._parts]
        if missing_names and extra_names:
            raise ValueError(
                f"Checkpoints: step {manifest['step']} has no {', '.join(missing_names)}, but "
                f"{', '.join(extra_names)}; pass the parts under the names that they were saved with"
            )
        if missing_names:
            raise ValueError(
                f"Checkpoints: step {manifest['step']} has no {', '.join(missing_names)}, which would start "
                "anew; if that is intended, resume with a Checkpoints of the other parts, and save with a "
                "second one that has all"
            )

    def _has_delegate(self) -> bool:
        """Returns whether the first rank of this machine saves and resumes for this one."""
        return self._elastic_part is not None and not self._elastic_part.members.machine.is_delegate

    def _get_rank_and_world(self) -> tuple[int, int]:
        """Returns the rank and the world size. An elastic node or trainer saves alone, as rank 0 of 1."""
        world = find_world()
        if self._elastic_part is not None or (world is not None and world.serves_trainer):
            return 0, 1
        return rank_and_world()

    def _all_gather[Message: Mapping[str, object]](self, message: Message) -> list[Message]:
        """Returns the messages of all ranks, in order of rank. They travel as JSON."""
        _, world = self._get_rank_and_world()
        if world == 1:
            return [message]
        _, group_state = get_group_and_state(None)
        gather = _gather_on_cpu if group_state.is_of_members else GroupGather(None, group_state.device)
        messages = gather_settings(message, gather)
        if messages is None:  # all are equal
            return [message] * world
        return cast("list[Message]", messages)


class _GlobalGenerators:
    """torch's own generators, of the CPU and of this process's GPU, with the methods of a torch.Generator."""

    def get_state(self) -> dict[str, torch.Tensor]:
        state = {"cpu": torch.get_rng_state()}
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            state["cuda"] = torch.cuda.get_rng_state()
        return state

    def set_state(self, state: Mapping[str, torch.Tensor]) -> None:
        torch.set_rng_state(state["cpu"])
        if "cuda" in state and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.set_rng_state(state["cuda"])


def _check_parts(parts: Mapping[str, object]) -> None:
    if not parts:
        raise ValueError("Checkpoints: expected objects to save, as in model=model, optimizer=optimizer")
    for name, part in parts.items():
        is_stateful = hasattr(part, "state_dict") and hasattr(part, "load_state_dict")
        if name == _RANDOM or not (is_stateful or isinstance(part, torch.Generator)):
            raise ValueError(
                f"Checkpoints: expected {name} to be an object with state_dict and load_state_dict or a "
                f"torch.Generator, under another name than {_RANDOM!r}, got {type(part).__name__}"
            )


def _gather_on_cpu(values: torch.Tensor) -> torch.Tensor:
    rows = values.repeat(torch.distributed.get_world_size(), 1)
    torch.distributed.all_gather(list(rows), values)
    return rows


def _make_run_id() -> str:
    return os.urandom(8).hex()


def _identify_folder(folder: Path) -> str:
    """Returns an id that is equal for ranks that write to the same folder on one machine."""
    try:
        stat = folder.stat()
    except OSError:
        return f"{socket.gethostname()} {os.getpid()}"
    return f"{socket.gethostname()} {stat.st_dev} {stat.st_ino}"


def _select_parts_to_write(notices: Sequence[_SaveNotice], rank: int) -> list[str]:
    """Returns the parts of ``rank`` for which no lower rank writes the same state to the same folder."""
    folder_id = notices[rank]["at"]
    peer_digests = [notice["files"] for notice in notices[:rank] if notice["at"] == folder_id]
    names = []
    for name, digest in notices[rank]["files"].items():
        if all(digests[name] != digest for digests in peer_digests):
            names.append(name)
    return names


def _move_folders(folders: Sequence[Path], destination: Path) -> None:
    """Moves folders into ``destination``. Raises DanceError if that fails."""
    with explain_write_errors(destination):
        destination.mkdir(exist_ok=True)
        for folder in folders:
            with suppress(FileNotFoundError):  # another rank has moved it
                folder.rename(destination / folder.name)


def _extract_state(part: Any) -> object:
    """Returns the state of a part in a form that can be serialized."""
    if isinstance(part, (_GlobalGenerators, torch.Generator)):
        return part.get_state()
    if isinstance(part, HasRankState):
        # Without the second copy that other checkpoint formats need.
        return unwrap_snapshot(part.state_dict())
    return extract_shards(save_state(part))


def _load_plain_state(part: Any, state: object) -> None:
    """Loads a state without shards. An object of the user's gets its own classes of containers back."""
    if not isinstance(part, (HasRankState, AllRanks, torch.nn.Module, torch.optim.Optimizer)):
        with suppress(Exception):  # some objects have no state before they are loaded
            state = restore_container_types(state, part.state_dict())
    load_state(part, state)


def _renumber_ranks(states: Sequence[dict[str, Any]]) -> None:
    """Numbers the states of the surviving ranks without gaps, because resharding checks rank and world."""
    for rank, state in enumerate(states):
        if state.get("world"):
            state["rank"] = rank
            state["world"] = len(states)
