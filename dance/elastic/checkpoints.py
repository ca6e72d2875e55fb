"""`Checkpoints`: saves the state of a training run, and resumes it with any world size.

    FOLDER/step-00000120/model-0123456789abcdef.safetensors   a state, named after its SHA-256
    FOLDER/step-00000120/rank-0002.json                       which of these files are the state of rank 2

Ranks with equal states share a file. The manifest's "run" changes with each resume.
"""

from __future__ import annotations

import json
import os
import re
import socket
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from dance.base.files import make_folder, writing
from dance.base.packing import pack, unpack
from dance.base.snapshot import AllRanks, HasRankState, broadcast_bytes, rank_and_world, restored
from dance.base.store import CheckpointStore, Part, all_parts, digest_of, read_verified
from dance.distributed.group import group_and_state
from dance.distributed.settings_check import gather_over, gather_settings
from dance.elastic.shards import cut, has_pieces, join, like_those_of, retyped
from dance.errors import DanceError

_RANDOM = "random"
_STORE = CheckpointStore("step", "rank", 4)


class Checkpoints:
    """Saves and loads the state of a training run, for any world size.

    All ranks create it with the same names, and call `resume` and `save` together. With an unchanged world
    size each rank resumes bit-exactly. With another, ranks take the states of former ranks in turn, tensors
    are resharded, and the total residual is preserved. If a part has ``members``, each node saves and resumes
    independently, in ``path``/node-NUMBER, and all continue from the most advanced model.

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
        for name, part in parts.items():
            is_part = hasattr(part, "state_dict") and hasattr(part, "load_state_dict")
            if name == _RANDOM or not (is_part or isinstance(part, torch.Generator)):
                raise ValueError(
                    f"Checkpoints: expected {name} to be an object with state_dict and load_state_dict or a "
                    f"torch.Generator, under another name than {_RANDOM!r}, got {type(part).__name__}"
                )
        if not parts:
            raise ValueError("Checkpoints: expected objects to save, as in model=model, optimizer=optimizer")
        self._parts = {**parts, _RANDOM: _Random()}
        # The part with elastic membership, if there is one.
        self._elastic: Any = next((part for part in parts.values() if getattr(part, "members", None)), None)
        self._path = Path(path).expanduser()
        own = "" if self._elastic is None else f"node-{self._elastic.members.node:04d}"
        self._folder = self._path / own
        self._own: set[int] | None = None  # steps resumed from or saved here; None before the first save
        self._continued: set[int] = set()
        self._keep = keep
        self._run = ""
        self._complete: list[int] = []  # steps that all ranks have saved
        self._last: int | None = None  # the step that this rank saved last, without an error

    def save(self, step: int) -> None:
        """Saves all parts. All ranks call it, between two steps.

        A rank that cannot write, for example to a full disk, warns and continues; the last checkpoint stays.

        Args:
            step: The number of steps done.

        Raises:
            ValueError: Ranks save different steps or parts, or a state holds a value that cannot be stored.
            DanceError: Checkpoints of another run cannot be moved aside.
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
        for each in outdated:
            _STORE.remove(_STORE.folder(self._folder, each))
        self._own = (self._own - outdated) | {step}
        before = [each["files"] for each in given[:rank] if each["at"] == own["at"]]
        mine = [name for name in files if all(each[name] != files[name] for each in before)]
        part = {"run": self._run, "step": step, "rank": rank, "world": world}
        text = json.dumps({**part, "files": files, "sharded": sharded}, sort_keys=True)
        try:
            _STORE.write(
                _STORE.folder(self._folder, step),
                rank,
                {_file_name(name, files[name]): packed[name] for name in mine},
                json.dumps({"check": digest_of(text.encode()), "part": text}),
            )
            self._last = step
        except DanceError as error:
            kept = (
                f"the checkpoint after step {self._complete[-1]} stays" if self._complete else "none is kept"
            )
            warnings.warn(f"Checkpoints: training continues, but {error}; {kept}", stacklevel=2)

    def _claimed(self) -> set[int]:
        """Moves checkpoints that this run does not continue aside; returns the steps of the others."""
        others = {k: path for k, path in _STORE.folders(self._folder).items() if k not in self._continued}
        self._exchange({})  # all ranks have listed it before one changes the folder
        failure = None
        if others:
            aside = self._folder / f"previous-{self._run}"
            try:
                with writing(aside):
                    aside.mkdir(exist_ok=True)
                    for path in others.values():
                        with suppress(FileNotFoundError):  # another rank has moved it
                            path.rename(aside / path.name)
                warnings.warn(
                    f"Checkpoints: this run does not continue those of step {', '.join(map(str, others))}; "
                    f"they are now in {aside}",
                    stacklevel=3,
                )
            except DanceError as error:
                failure = f"Checkpoints: the folder holds checkpoints of another run, and {error}"
        for each in self._exchange({"failure": failure}):
            if each["failure"]:
                raise DanceError(each["failure"])
        return set(self._continued)

    def resume(self) -> int:
        """Loads the newest intact checkpoint. All ranks call it.

        A damaged checkpoint is skipped with a warning. A part that it lacks keeps its state, with a warning.

        Returns:
            The number of steps done; 0 without a checkpoint.

        Raises:
            ValueError: A state does not fit, such as that of another model, or was saved under another name.
            DanceError: The folder cannot be created.
        """
        make_folder(self._folder)
        self._own, self._continued = None, set()
        folder, own = self._folder, _parts_in(self._folder)
        if self._elastic is not None and not own:  # nodes that began together have saved as ranks
            folder, node = self._path, self._elastic.members.node
            own = [{**part, "rank": 0, "world": 1} for part in _parts_in(folder) if part["rank"] == node]
        found = all_parts(own, self._exchange)
        run = self._exchange({"run": os.urandom(8).hex()})[0]["run"]
        whole = [key for key, parts in found.items() if len(parts) == next(iter(parts.values()))["world"]]
        rest = sorted(found.keys() - whole, key=lambda key: (len(found[key]), key))
        for key in (*whole, *reversed(rest)):
            if self._load(folder, [*found[key].values()]):
                self._run, self._last = run, None
                self._complete = sorted({step for step, _ in whole if step <= key[0]})[-self._keep :]
                # A checkpoint with parts that were not loaded holds more than the next ones will.
                if all(part["files"].keys() <= self._parts.keys() for part in found[key].values()):
                    steps = _STORE.folders(self._folder).items()
                    self._continued = {k for k, path in steps if k <= key[0] or not _STORE.ranks(path)}
                else:
                    self._complete = []
                return key[0]
        self._run, self._last, self._complete = run, None, []
        return 0

    def _load(self, folder: Path, parts: Sequence[Part]) -> bool:
        """Loads the checkpoint of ``parts``, in order of rank; False if a file is missing at all ranks."""
        rank, world = self._rank_and_world()
        step, former = parts[0]["step"], parts[0]["world"]
        ranks = [part["rank"] for part in parts]
        own = rank % len(parts)
        wanted: dict[str, list[tuple[str, str]]] = {}  # by part: the files of one rank or of all, own first
        lacking = self._lacking(parts[own])
        same = len(parts) == former == world
        for name, part in self._parts.items():
            if name in lacking:
                continue
            all_of_them = not same and (isinstance(part, HasRankState) or parts[own].get("sharded"))
            order = [own, *(k for k in range(len(parts)) if k != own)] if all_of_them else [own]
            wanted[name] = [(name, parts[k]["files"][name]) for k in order]
        needed = dict.fromkeys(file for files in wanted.values() for file in files)
        data = self._fetch(folder, step, list(needed))
        if data is None:
            if rank == 0:
                warnings.warn(f"Checkpoints: step {step} is damaged; trying another", stacklevel=3)
            return False
        if len(parts) < former and rank == 0:
            lost = ", ".join(str(each) for each in range(former) if each not in ranks)
            warnings.warn(
                f"Checkpoints: the state of rank {lost} after step {step} is on no machine here; resuming "
                "without its residuals. A shared folder would keep them",
                stacklevel=3,
            )
        if lacking and rank == 0:
            warnings.warn(
                f"Checkpoints: step {step} has no {', '.join(lacking)}, which is not restored", stacklevel=3
            )
        # The elastic part comes last: it may replace the model with that of another node.
        for name, files in sorted(wanted.items(), key=lambda item: self._parts[item[0]] is self._elastic):
            states = [unpack(data[file]) for file in files]
            target = self._parts[name]
            if isinstance(target, (_Random, torch.Generator)):
                # A new rank must not repeat another's random numbers, unless all ranks share one state.
                if rank < former or len({part["files"][name] for part in parts}) == 1:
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
        lacking = [name for name in self._parts if name not in saved["files"]]
        if lacking and (others := [name for name in saved["files"] if name not in self._parts]):
            raise ValueError(
                f"Checkpoints: step {saved['step']} has no {', '.join(lacking)}, but "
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
        return gather_settings(own, gather_over(None, group_and_state(None)[1].device)) or [dict(own)] * world

    def _fetch(
        self, folder: Path, step: int, files: Sequence[tuple[str, str]]
    ) -> dict[tuple[str, str], bytearray] | None:
        """Returns ``files``, some from other ranks; None, at all ranks, if one is missing everywhere."""
        data = {file: _read(folder, step, *file) for file in files}
        lacking = self._exchange({"files": [file for file, found in data.items() if found is None]})
        asked = sorted({(name, digest) for each in lacking for name, digest in each["files"]})
        if not asked:
            return {file: found for file, found in data.items() if found is not None}
        here = {file: data.get(file) or _read(folder, step, *file) for file in asked}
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
        """Returns an id that is equal for ranks that write to the same folder on one machine."""
        try:
            about = self._folder.stat()
        except OSError:
            return f"{socket.gethostname()} {os.getpid()}"
        return f"{socket.gethostname()} {about.st_dev} {about.st_ino}"


def _parts_in(root: Path) -> list[Part]:
    """Returns the manifests below ``root`` that pass their checks."""
    found = []
    for folder in _STORE.folders(root).values():
        for rank in sorted(_STORE.ranks(folder)):
            with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
                head = json.loads(_STORE.manifest(folder, rank).read_bytes())
                if digest_of(head["part"].encode()) == head["check"]:
                    found.append(json.loads(head["part"]))
    return found


def _file_name(name: str, digest: str) -> str:
    if not re.fullmatch("[0-9a-f]{64}", digest):  # it may come from a peer, and becomes a path
        raise ValueError(f"Checkpoints: expected a SHA-256 digest, got {digest!r}")
    return f"{name}-{digest[:16]}.safetensors"


def _read(root: Path, step: int, name: str, digest: str) -> bytearray | None:
    """Returns a state as it was written; None if it is missing or damaged."""
    with suppress(OSError, ValueError):
        if data := read_verified(_STORE.folder(root, step) / _file_name(name, digest), digest):
            return bytearray(data)
    return None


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
    """Renumbers a snapshot as ``rank`` of the ``world`` surviving ones, because `reshard` checks both."""
    return {**state, "rank": rank, "world": world} if state.get("world") else state
