"""`Checkpoints`: all that a run needs to go on, saved by its ranks and loaded by those that are there."""

from __future__ import annotations

import os
import socket
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from dance.base.packing import pack, unpack
from dance.base.snapshot import AllRanks, HasRankState, broadcast_bytes, rank_and_world, restored
from dance.distributed.group import group_and_state
from dance.distributed.same import everyones, gather_over
from dance.elastic.folder import Folder, Part, digest_of
from dance.elastic.shards import cut, has_pieces, join, like_those_of, retyped
from dance.errors import DanceError

_RANDOM = "random"


class Checkpoints:
    """Saves and loads everything that a training run needs to go on, for any number of ranks.

        saved = dance.elastic.Checkpoints("checkpoints", model=model, optimizer=optimizer, compression=state)
        for step in range(saved.resume(), steps):
            ...
            if (step + 1) % 100 == 0:
                saved.save(step + 1)

    ``parts`` are objects with ``state_dict`` and ``load_state_dict``: modules (also of FSDP2), optimizers,
    schedulers, what `dance.ddp.attach`, `dance.fsdp.attach` and `LocalSGD` return; and generators of random
    numbers. torch's own random state is saved, too. All ranks make it with the same names, and call `resume`
    and `save` together.

    With an unchanged number of ranks each goes on with the bits that it saved. With another number they take
    the states of former ranks in turn, shards are cut anew, and residuals are added up, so that nothing owed
    is lost. ``path`` may be a folder that machines share, or one at each machine: ranks send each other what
    is missing, as checked bytes, never a pickle. ``keep`` is the number of complete checkpoints that stay.
    Checkpoints in the folder that `resume` did not continue are never deleted: the first `save` moves them
    into a sub-folder, with a warning.

    If a part was made with ``members``, nodes begin and end at different times. Each then saves and resumes
    by itself, in ``path``/node-NUMBER, and all go on from the most advanced model among them.
    """

    def __init__(self, path: str | os.PathLike[str], *, keep: int = 2, **parts: Any) -> None:
        if isinstance(keep, bool) or not isinstance(keep, int) or keep < 1:
            raise ValueError(f"Checkpoints: expected to keep at least 1, got {keep!r}")
        for name, part in parts.items():
            is_part = hasattr(part, "state_dict") and hasattr(part, "load_state_dict")
            if name == _RANDOM or not (is_part or isinstance(part, torch.Generator)):
                raise ValueError(
                    f"Checkpoints: expected {name} to be an object with state_dict and load_state_dict or a "
                    f"torch.Generator, under another name than {_RANDOM!r}, got {type(part).__name__}"
                )
        if not parts:
            raise ValueError("Checkpoints: expected what to save, as in model=model, optimizer=optimizer")
        self._parts = {**parts, _RANDOM: _Random()}
        # The part whose nodes come and go, if there is one.
        self._elastic: Any = next((part for part in parts.values() if getattr(part, "members", None)), None)
        self._path = Path(path).expanduser()
        own = "" if self._elastic is None else f"node-{self._elastic.members.node:04d}"
        self._folder = Folder(self._path / own)
        self._own: set[int] | None = None  # steps that were continued or written here; None before the first
        self._continued: set[int] = set()
        self._keep = keep
        self._run = ""
        self._complete: list[int] = []  # steps that all ranks have saved
        self._last: int | None = None  # the step that this rank saved last, without an error

    def save(self, step: int) -> None:
        """Saves all parts as they are after ``step`` steps. All ranks call it, between two steps.

        A rank that cannot write, for example to a full disk, warns and goes on; the checkpoint before stays.
        """
        rank, world = self._rank_and_world()
        states = {name: _state_of(part) for name, part in self._parts.items()}
        sharded = any(map(has_pieces, states.values()))
        packed = {name: pack(state, f"Checkpoints: {name}") for name, state in states.items()}
        files = {name: digest_of(data) for name, data in packed.items()}
        own = {"step": step, "last": self._last, "files": files, "at": self._place(), "run": self._run}
        given = self._exchange({**own, "run": self._run or os.urandom(8).hex()})
        if any(each["step"] != step or each["files"].keys() != files.keys() for each in given):
            told = "; ".join(f"rank {k}: step {each['step']}" for k, each in enumerate(given))
            raise ValueError(
                f"Checkpoints: ranks save different steps or parts ({told}); save the same at all"
            )
        self._run = given[0]["run"]
        # Every rank has returned from its last call of `save`.
        if self._last is not None and all(each["last"] == self._last for each in given):
            self._complete = [*(each for each in self._complete if each != self._last), self._last]
        self._complete = self._complete[-self._keep :]
        if self._own is None:
            self._own = self._claimed()
        outdated = self._own - {*self._complete, step}
        self._folder.remove(outdated)
        self._own = (self._own - outdated) | {step}
        before = [each["files"] for each in given[:rank] if each["at"] == own["at"]]
        mine = {k: v for k, v in packed.items() if all(each[k] != files[k] for each in before)}
        try:
            part = Part(run=self._run, step=step, rank=rank, world=world, files=files, sharded=sharded)
            self._folder.write(part, mine)
            self._last = step
        except DanceError as error:
            kept = (
                f"the checkpoint after step {self._complete[-1]} stays" if self._complete else "none is kept"
            )
            warnings.warn(f"Checkpoints: training goes on, but {error}; {kept}", stacklevel=2)

    def _claimed(self) -> set[int]:
        """Moves checkpoints that this run does not continue aside; returns the steps of the others."""
        others = sorted({*self._folder.steps()} - self._continued)
        self._exchange({})  # all ranks have looked before one changes the folder
        failure = None
        if others:
            name = f"previous-{self._run}"
            try:
                self._folder.set_aside(others, name)
                warnings.warn(
                    f"Checkpoints: this run does not continue those of step {', '.join(map(str, others))}; "
                    f"they are now in {self._folder.path / name}",
                    stacklevel=3,
                )
            except DanceError as error:
                failure = f"Checkpoints: the folder holds checkpoints of another run, and {error}"
        for each in self._exchange({"failure": failure}):
            if each["failure"]:
                raise DanceError(each["failure"])
        return set(self._continued)

    def resume(self) -> int:
        """Loads the newest checkpoint that is whole, and returns its number of steps; 0 if there is none.

        All ranks call it. A damaged checkpoint is warned of, and the one before it taken; so is a part that
        it lacks. Raises ValueError where a state does not fit, such as that of another model, or where parts
        were saved under other names.
        """
        self._folder.make()
        self._own, self._continued = None, set()
        folder, parts_here = self._folder, self._folder.parts()
        if self._elastic is not None and not parts_here:  # nodes that began together have saved as ranks
            folder, node = Folder(self._path), self._elastic.members.node
            parts_here = [replace(part, rank=0, world=1) for part in folder.parts() if part.rank == node]
        own = [vars(part) for part in parts_here]
        found: dict[tuple[int, str], dict[int, Part]] = {}
        for each in self._exchange({"parts": own}):
            for fields in each["parts"]:
                part = Part(**fields)
                found.setdefault((part.step, part.run), {})[part.rank] = part
        run = self._exchange({"run": os.urandom(8).hex()})[0]["run"]
        whole = [key for key, parts in found.items() if len(parts) == next(iter(parts.values())).world]
        rest = sorted(found.keys() - whole, key=lambda key: (len(found[key]), key))
        for key in (*sorted(whole, reverse=True), *reversed(rest)):
            if self._load(folder, [found[key][rank] for rank in sorted(found[key])]):
                self._run, self._last = run, None
                self._complete = sorted({step for step, _ in whole if step <= key[0]})[-self._keep :]
                # A checkpoint with parts that were not loaded holds more than the next ones will.
                if all(part.files.keys() <= self._parts.keys() for part in found[key].values()):
                    self._continued = {step for step in self._folder.steps() if step <= key[0]}
                    self._continued |= self._folder.unfinished()
                else:
                    self._complete = []
                return key[0]
        self._run, self._last, self._complete = run, None, []
        return 0

    def _load(self, folder: Folder, parts: Sequence[Part]) -> bool:
        """Loads the checkpoint of ``parts``, in order of rank; False if some of it is nowhere to be found."""
        rank, world = self._rank_and_world()
        step, former = parts[0].step, parts[0].world
        ranks = [part.rank for part in parts]
        own = rank % len(parts)
        wanted: dict[str, list[tuple[str, str]]] = {}  # by part: the files of one rank or of all, own first
        lacking = self._lacking(parts[own])
        same = len(parts) == former == world
        for name, part in self._parts.items():
            if name in lacking:
                continue
            all_of_them = not same and (isinstance(part, HasRankState) or parts[own].sharded)
            order = [own, *(k for k in range(len(parts)) if k != own)] if all_of_them else [own]
            wanted[name] = [(name, parts[k].files[name]) for k in order]
        needed = dict.fromkeys(file for files in wanted.values() for file in files)
        data = self._fetch(folder, step, list(needed))
        if data is None:
            if rank == 0:
                warnings.warn(f"Checkpoints: that after step {step} is damaged; trying another", stacklevel=3)
            return False
        if len(parts) < former and rank == 0:
            lost = ", ".join(str(each) for each in range(former) if each not in ranks)
            warnings.warn(
                f"Checkpoints: what rank {lost} saved after step {step} is at no machine here; going on "
                "without what it had yet to send. A folder that machines share keeps it",
                stacklevel=3,
            )
        if lacking and rank == 0:
            warnings.warn(
                f"Checkpoints: that after step {step} has no {', '.join(lacking)}, which begins anew",
                stacklevel=3,
            )
        # The elastic part comes last: it may replace the model with that of another node.
        for name, files in sorted(wanted.items(), key=lambda item: self._parts[item[0]] is self._elastic):
            states = [unpack(data[file]) for file in files]
            target = self._parts[name]
            if isinstance(target, (_Random, torch.Generator)):
                # A new rank must not repeat the numbers of another one, unless all draw the same.
                if rank < former or len({part.files[name] for part in parts}) == 1:
                    _load_random(target, states[0])
            elif target is self._elastic:
                target.rejoin(states[0])
            elif isinstance(target, HasRankState) and not same:
                in_order = [*states[1 : own + 1], states[0], *states[own + 1 :]]
                target.load_state_dict(
                    {"ranks": [_numbered(s, k, len(states)) for k, s in enumerate(in_order)]}
                )
            else:
                if has_pieces(states[0]):
                    states = [join(states, like_those_of(target))]
                elif not isinstance(target, (HasRankState, AllRanks, torch.nn.Module, torch.optim.Optimizer)):
                    with suppress(Exception):  # some objects have no state before they are loaded
                        states = [retyped(states[0], target.state_dict())]
                target.load_state_dict(states[0])
        return True

    def _lacking(self, saved: Part) -> list[str]:
        """Returns the parts that a checkpoint lacks. Raises ValueError if it has others in their place."""
        lacking = [name for name in self._parts if name not in saved.files]
        if lacking and (others := [name for name in saved.files if name not in self._parts]):
            raise ValueError(
                f"Checkpoints: that after step {saved.step} has no {', '.join(lacking)}, but "
                f"{', '.join(others)}; pass the parts under the names that they were saved with"
            )
        return lacking

    def _rank_and_world(self) -> tuple[int, int]:
        return rank_and_world() if self._elastic is None else (0, 1)

    def _exchange(self, own: Mapping[str, Any]) -> list[dict[str, Any]]:
        """Returns the JSON values of all ranks, in order of rank."""
        _, world = self._rank_and_world()
        if world == 1:
            return [dict(own)]
        return everyones(own, gather_over(None, group_and_state(None)[1].device)) or [dict(own)] * world

    def _fetch(
        self, folder: Folder, step: int, files: Sequence[tuple[str, str]]
    ) -> dict[tuple[str, str], bytearray] | None:
        """Returns ``files``, some from other ranks; None, at all ranks, if one of them is nowhere."""
        data = {file: folder.read(step, *file) for file in files}
        lacking = self._exchange({"files": [file for file, found in data.items() if found is None]})
        asked = sorted({(name, digest) for each in lacking for name, digest in each["files"]})
        if not asked:
            return {file: found for file, found in data.items() if found is not None}
        here = {file: data.get(file) or folder.read(step, *file) for file in asked}
        sizes = self._exchange({"sizes": [len(here[file] or b"") for file in asked]})
        sources = [
            next((k for k, each in enumerate(sizes) if each["sizes"][i]), None) for i in range(len(asked))
        ]
        if None in sources:
            return None
        for number, (file, source) in enumerate(zip(asked, sources, strict=True)):
            assert source is not None
            held = here[file] if source == self._rank_and_world()[0] else None
            received = held or bytearray(sizes[source]["sizes"][number])
            broadcast_bytes(received, source)
            if file in data:
                if digest_of(received) != file[1]:
                    raise DanceError(
                        f"Checkpoints: rank {source} sent other bytes than it saved; start again"
                    )
                data[file] = received
        return {file: found for file, found in data.items() if found is not None}

    def _place(self) -> str:
        """Returns what ranks have in common that write to the same folder of one machine."""
        try:
            about = self._folder.path.stat()
        except OSError:
            return f"{socket.gethostname()} {os.getpid()}"
        return f"{socket.gethostname()} {about.st_dev} {about.st_ino}"


class _Random:
    """torch's own generators, of the CPU and of this process's GPU."""

    def state_dict(self) -> dict[str, torch.Tensor]:
        state = {"cpu": torch.get_rng_state()}
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            state["cuda"] = torch.cuda.get_rng_state()
        return state

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        torch.set_rng_state(state["cpu"])
        if "cuda" in state and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.set_rng_state(state["cuda"])


def _load_random(target: Any, state: Any) -> None:
    if isinstance(target, torch.Generator):
        target.set_state(state)
    else:
        target.load_state_dict(state)


def _state_of(part: Any) -> Any:
    if isinstance(part, torch.Generator):
        return part.get_state()
    state = part.state_dict()
    return restored(state) if isinstance(part, HasRankState) else cut(state)


def _numbered(state: dict[str, Any], rank: int, world: int) -> dict[str, Any]:
    """Returns a snapshot as one of rank ``rank`` of those that are left, which `reshard` compares."""
    return {**state, "rank": rank, "world": world} if state.get("world") else state
