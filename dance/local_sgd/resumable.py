"""`Resumable`: snapshots, copies and pickles of `LocalSGD`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any

import torch
import torch.distributed as dist

from dance.base.snapshot import HasRankState, check_group, check_place, rank_and_world, restored, with_whole
from dance.codecs import codec as to_codec
from dance.distributed.model_tensors import ModelTensors, digest
from dance.local_sgd import checks
from dance.local_sgd.averager import SAMPLE_NUMEL, Averager
from dance.local_sgd.choice import Choice
from dance.local_sgd.learning import Learning, as_list, from_list
from dance.local_sgd.message import Message
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.outer import rebind
from dance.local_sgd.replica import LocalReplica
from dance.local_sgd.snapshot import VERSION, for_model, upgraded_message
from dance.local_sgd.vectors import copy, pieces_of, sample

_REMADE = ("_start_vector", "_room", "_parts")  # attributes that a copy rebuilds


class Resumable(Averager, HasRankState):
    """The state of a rank in the middle of a round, and how it is saved and loaded."""

    every: int
    delay: int
    _make_outer: Callable[[list[torch.Tensor]], torch.optim.Optimizer]
    _message: Message | None  # the pending message
    _learning: Learning | None  # with every="auto"

    # Defaults, also for pickles of earlier versions.
    _replica: LocalReplica | None = None  # with members
    _whole_tensors = False  # whether parts hold whole tensors, as in a run that began with version 0.2
    _folded = False  # whether the weights hold encoding errors
    _checked = False  # whether the checks of the first step are done
    _resuming: checks.Resumed | None = None  # input of those checks after a snapshot was loaded

    def _sample_weights(self) -> torch.Tensor:
        weights = self._model.weights()
        return sample(pieces_of(weights, {k: (0, v.numel()) for k, v in weights.items()}), SAMPLE_NUMEL)

    def state_dict(self) -> dict[str, Any]:
        """Returns a snapshot of this rank: counters, start of the round, outer optimizer and residuals.

        Save the module, the inner optimizer and a policy separately. Residuals differ between ranks, so every
        rank saves its own snapshot, or all call `full_state_dict`. Waits for a pending message.
        """
        if self._resuming is None:
            weights = {"digests": self._digests(), "sample": self._sample_weights()}
        else:  # no step was taken since a snapshot was loaded
            weights = {"digests": dict(self._resuming.saved), "sample": self._resuming.saved_sample.clone()}
        if self._replica is not None:
            self._replica.wait()
        state = {
            "version": VERSION,
            "message": None if self._message is None else self._message.state_dict(),  # first: it waits
            "round": self.round,
            "since": self._since,
            "landed": self._landed,
            "trained": sorted(self._trained),
            "frozen": [*self._model.frozen],
            "bytes_sent": self.bytes_sent,
            "raw_bytes": self.raw_bytes,
            "start": {name: start.clone() for name, start in self._start.items()},
            "origin": self._origin.clone(),
            "weights": weights,
            "whole_tensors": self._whole_tensors,
            "folded": self._folded,
            "outer_optimizer": deepcopy(self.outer_optimizer.state_dict()),
            "rank": dist.get_rank(self._state_group()),
            "world": dist.get_world_size(self._state_group()),
            "shard": self._shard(),
            "feedback": None if self.feedback is None else restored(self.feedback.state_dict()),
        }
        if self._learning is not None:
            used = Choice(codec=to_codec(self.codec), every=self.every, delay=self.delay)
            state["learning"] = {**self._learning.state_dict(), "used": as_list(used)}
        return with_whole(state)

    def _digests(self) -> dict[str, int]:
        return {name: digest(each) for name, each in self._model.weights().items()}

    def _state_group(self) -> dist.ProcessGroup | None:
        return self._given if self._hierarchical else self._group

    def _shard(self) -> str | None:
        levels = self._levels()
        return f"{levels.index} of {levels.size}" if levels and self._sharded else None

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Loads a snapshot. With the states of module and inner optimizer, the run resumes bit for bit.

        Limits given to the constructor override those of the snapshot. The first step warns if the module
        does not hold this rank's weights, and the first message raises ValueError if ranks have loaded
        different rounds.

        Raises:
            ValueError: With nothing changed, for other parameters, for residuals of another rank or world
                size (see `reshard`), and for residuals without feedback.
        """
        if self._replica is not None:
            state = self._replica.placed(state)
        model = self._model
        model.survey(buffers=False)  # finds tensors that were loaded with assign=True
        state, trained = for_model(state, model, rank_and_world(self._state_group()))
        if self._sharded and state.get("shard") not in (None, self._shard()):
            raise ValueError(
                f"local_sgd: the state is of shard {state['shard']}, this rank holds {self._shard()}; load "
                "each rank's own. After sync() the model alone can be loaded with another sharding"
            )
        if self.feedback is None and state["feedback"] is not None:
            raise ValueError(
                "local_sgd: the state holds residuals; pass feedback=True and low_memory=False, or drop "
                "state['feedback']"
            )
        if self._message is not None:
            self._message.wait()  # its residuals must not change any more
        if self.feedback is not None and state["feedback"] is not None:
            saved, here = (state["rank"], state["world"]), rank_and_world(self._state_group())
            check_place(saved, here, "local_sgd", "dance.local_sgd.reshard")
            self.feedback.load_state_dict(state["feedback"])
        with self._inference_mode():
            if trained.keys() != model.trained.keys():  # layers were unfrozen, before or after it was saved
                model.retrack(trained)
                self._make_start(state["start"])
                rebind(self.outer_optimizer, {}, self._start)
            copy(self._start, state["start"])
            self.outer_optimizer.load_state_dict(state["outer_optimizer"])
            self._load_message(state.get("message"))
        self.round, self._since = int(state["round"]), int(state["since"])
        self._landed = int(state.get("landed", self.round))
        self._trained = set(state.get("trained", ()))
        self.bytes_sent, self.raw_bytes = (
            int(state["bytes_sent"]) + self._copied_nbytes,
            int(state["raw_bytes"]),
        )
        self._origin = state["origin"].cpu() if "origin" in state else self._sample(self._start_vector)
        self._whole_tensors, self._folded = state.get("whole_tensors", True), state.get("folded", False)
        self._resumed = digest(self._start_vector.values), self._since
        weights = state.get("weights") or {"digests": {}, "sample": self._origin}
        self._resuming = checks.Resumed(
            weights["digests"], weights["sample"].cpu(), self._digests(), self._sample_weights()
        )
        self._checked, model.loaded = False, {}
        if self._learning is not None and "learning" in state:
            self._learning.load_state_dict(state["learning"])
            self._learning.sent += self._copied_nbytes
            used = from_list(state["learning"]["used"])
            self.codec, self.every, self.delay = used.codec, used.every, used.delay
        self._copied_nbytes = 0

    def _load_message(self, state: Mapping[str, Any] | None) -> None:
        if state is not None and "spans" not in state["sent"]:
            state = upgraded_message(state, self._rule, self.feedback)
        self._message = None if state is None else Message.of(state, self._update())
        if state is not None and self.feedback is not None:
            self.feedback.begin_step()

    def __getstate__(self) -> dict[str, Any]:
        check_group(self._given or self._group, "local_sgd")
        message = None if self._message is None else self._message.state_dict()
        rest = {name: value for name, value in vars(self).items() if name not in _REMADE}
        start = {name: each.clone() for name, each in self._start.items()}
        outer = deepcopy(self.outer_optimizer.state_dict())
        return {**rest, "_start": start, "outer_optimizer": outer, "_message": message}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update({name: value for name, value in state.items() if name not in _REMADE})
        if isinstance(state["_model"], ModelTensors):  # of version 0.2, which did not keep the module
            self._model = TrackedModel((), state["_model"], vars(self).pop("_buffers"))
            self._whole_tensors = self._checked = True
        self._make_start(state["_start"])
        self._origin = state.get("_origin", self._origin)
        self.outer_optimizer = self._make_outer(list(self._start.values()))
        self.outer_optimizer.load_state_dict(state["outer_optimizer"])
        self._load_message(state["_message"])
