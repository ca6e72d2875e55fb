"""`Run`: the logic that all adapters share, from adding a model to the line at the end of training."""

from __future__ import annotations

import os
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist

import dance.ddp
import dance.fsdp
from dance.base.snapshot import rank_and_world
from dance.ddp.parameters import ddp_in
from dance.distributed.model_tensors import ModelTensors
from dance.distributed.settings_check import gather_over, gather_settings
from dance.distributed.torch_internals import PrefixStore, collectives_so_far, store_of
from dance.integrations import report, sharded
from dance.integrations.agreement import Interruptions, Meetings
from dance.integrations.attachment import Attachment
from dance.integrations.options import check_suits
from dance.integrations.own_data import RANDOM, Shares, fingerprint
from dance.integrations.patching import around, warn
from dance.local_sgd import LocalSGD


class Run(Attachment):
    """An `Attachment` with the methods that only adapters call.

    Attributes:
        models: The model of each of the `states`.
        device: The device of this rank's collectives.
        members: The option of that name. The trainer is then a single process, and only `states` communicate.
        site: The group over which the model is sharded, under local SGD.
        steps: Optimizer steps in this process, without its ``extra_steps``.
        is_tuned: Whether the ranks choose their interval.
        has_extra_steps: Whether a rank trains on while its message is late.
    """

    def __init__(self, codec: Any, every: Any, options: Mapping[str, Any]) -> None:
        super().__init__(codec, every, options)
        self.models: list[torch.nn.Module] = []
        self.device = torch.device("cpu")
        self.members: Any = options.get("members")
        self.site: dist.ProcessGroup | None = None
        self.steps = 0
        self.extra_steps = 0
        self.is_tuned = every == "auto"
        self.has_extra_steps = bool(options.get("extra_steps"))
        self._own_data = options.get("own_data")
        self._optimizers: list[Any] = []
        self._scale: float | None = None
        self._told: set[str] = set()
        self._name = ""  # of this run in the store
        self._meetings: Meetings | None = None
        self._interruptions: Interruptions | None = None
        self._stepped_s: deque[float] = deque(maxlen=1024)
        self._counter: _Counter | None = None
        self._has_ended = False

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_meetings": None, "_interruptions": None}

    @property
    def in_sync(self) -> bool:
        """Whether all ranks hold the same models."""
        return not self._apart()

    def gather(self, values: Mapping[str, Any]) -> list[Mapping[str, Any]]:
        """Returns the JSON ``values`` of all ranks of the trainer; all of them call it."""
        world = rank_and_world()[1]
        found = gather_settings(values, gather_over(None, self.device)) if world > 1 else None
        return [values] * world if found is None else [*found]

    def add(self, model: torch.nn.Module, steps: int | None = None) -> Any:
        """Starts compression for ``model``, which will take ``steps``; returns its state.

        For gradients the model is in DDP or sharded. Under local SGD it is bare, or sharded within a site.
        """
        state = self._local_sgd(model, steps) if self.is_local else self._compression(model)
        self.states.append(state)
        self.models.append(model)
        self._has_ended = False
        ranks = len(state.nodes) if self.is_local else dist.get_world_size()
        self.say(report.first_line(model, state, self._options, ranks))
        self.restart_count()
        return state

    def _local_sgd(self, model: torch.nn.Module, steps: int | None) -> LocalSGD:
        if any(isinstance(each, torch.nn.SyncBatchNorm) for each in model.modules()):
            raise ValueError(
                "attach: SyncBatchNorm makes all ranks communicate in every step; use BatchNorm, whose "
                "statistics local SGD averages"
            )
        if self.has_extra_steps and self.states:
            raise ValueError(
                "attach: extra_steps works with one trained model, got a second; prepare them together as a "
                "torch.nn.ModuleDict, or leave extra_steps out"
            )
        self.site = sharded.site_of(model)
        if self.members is None:
            self._name = self.gather({"name": secrets.token_hex(8)})[0]["name"]
            self._meetings = Meetings(self._store("meetings"), dist.get_world_size())
        known = {"steps": steps} if steps and self.is_tuned else {}
        local = LocalSGD(model, **{"lockstep": self.members is None, **known, **self._options})
        for each in self._optimizers:
            local.add_optimizer(each)
        return local

    def _compression(self, model: torch.nn.Module) -> Any:
        check_suits(self._options, sharded=sharded.is_sharded(model))
        if sharded.is_sharded(model):
            sharded.check_spans_all(model)
            return dance.fsdp.attach(model, **{"codec": "auto", **self._options})
        ddp = ddp_in(model)
        found = ModelTensors.of("attach", ddp.module).without(ddp.parameters_to_ignore)
        kinds, levels = (found.trained, found.frozen, found.buffers), self._options.get("hierarchical", True)
        self._broadcast_nbytes += sum(found.synchronize(*kinds, group=ddp.process_group, hierarchical=levels))
        return dance.ddp.attach(ddp, **self._options)

    def _store(self, purpose: str) -> Any:
        return PrefixStore(f"dance/attach/{self._name}/{purpose}", store_of())

    def clear(self) -> None:
        """Forgets all models."""
        self.stop_listening()
        for each in self.states:
            if isinstance(each, dance.fsdp.Compression):
                each.detach()
        self.states, self.models, self._optimizers, self._moved = [], [], [], set()
        self._broadcast_nbytes, self._scale = 0, None

    def stepped(self, scaler: Any, states: Iterable[Any] | None = None) -> None:
        """Ends an optimizer step, skipped or not, of ``states`` (None: all); ``scaler`` is a GradScaler."""
        if self.is_local:
            if self._counter is not None and self._counter.found(each.delay for each in self.states):
                self.warn_of_collective("a collective of torch.distributed, such as a gather, in every step")
            for each in self.states if states is None else states:
                self._moved.discard(each)
                each.step()
            if self._counter is not None:
                self._counter.begin_step()
        elif scaler is not None:
            scale = scaler.get_scale()
            if self._scale not in (None, scale):
                for each in self.states:
                    each.rescale(scale / self._scale)
            self._scale = scale
        if self.is_late:
            self.extra_steps += 1
        else:
            self.steps += 1
            self._stepped_s.append(time.monotonic())

    def check_not_late(self, call: str) -> None:
        """Raises ValueError if a ``call`` that needs all ranks follows an extra step."""
        if self.is_late:
            raise ValueError(
                f"attach: {call} needs all ranks, but this one is taking extra steps; skip it, and count no "
                "step, while the attachment's is_late is True, or leave extra_steps out"
            )

    def resumed(self, scaler: Any) -> None:
        """Notes that a checkpoint was loaded."""
        self._moved, self._scale = set(), None if scaler is None else scaler.get_scale()
        self.restart_count()

    def moved(self, state: Any) -> None:
        """Notes that the model of ``state`` has changed, at all ranks, without a `stepped`."""
        self._moved.add(state)

    def has_moved(self, state: Any) -> bool:
        return state in self._moved

    def sync(self) -> None:
        if not self.in_sync:
            for each in self.models:
                sharded.reshard(each)
            super().sync()
            self.restart_count()

    def sync_if_all(self, call: str) -> None:
        """Averages the models if all ranks make this ``call``, which a program may make at one rank alone."""
        if self.in_sync or self._meetings is None:
            return
        self.check_not_late(call)
        if self.all_come(call, f"sync {self._syncs}"):
            self.sync()
        elif call not in self._told:
            self._told.add(call)
            report.say(
                f"not all ranks take part in {call}, so it uses the model of rank {dist.get_rank()}, which "
                "lacks what the others have learned in this round"
            )

    def all_come(self, call: str, purpose: str) -> bool:
        """Returns whether all ranks make a ``call`` for this ``purpose`` after this step."""
        assert self._meetings is not None
        times = [*self._stepped_s][-1 - max(each.every for each in self.states) :]
        lag_s = min(times[-1] - times[0], 300.0) if times else 0.0  # another rank is at most a round behind
        return self._meetings.all_come(call, f"{self.steps}/{purpose}", lag_s)

    def add_optimizer(self, optimizer: Any, sync: Callable[[], object]) -> None:
        """Gives local SGD an inner optimizer, for the present models and later ones.

        Calls ``sync`` when ``optimizer.eval()`` has moved the weights, as schedule-free optimizers do.
        """
        if not self.is_local:
            return
        self._optimizers.append(optimizer)
        for each in self.states:
            each.add_optimizer(optimizer)
        if not callable(getattr(optimizer, "eval", None)):
            return
        vars(optimizer).pop("eval", None)  # as replaced by an earlier run
        evaluated_at = self.steps

        @around(optimizer, "eval")
        def evaluate(former: Callable[..., Any], *args: Any, **options: Any) -> Any:
            nonlocal evaluated_at
            result = former(*args, **options)
            if evaluated_at != self.steps:
                evaluated_at = self.steps
                self._moved.update(self.states)
                sync()
            return result

    def listen(self) -> None:
        """Starts to pass `interrupt` on to all ranks; all of them call it, after `add`."""
        self.stop_listening()
        self._interruptions = Interruptions(self._store("interruptions"), *rank_and_world())

    def stop_listening(self) -> None:
        interruptions, self._interruptions = self._interruptions, None
        if interruptions is not None:
            interruptions.close()

    def interrupt(self, reason: str) -> bool:
        """Makes `interruption` return ``reason`` at all ranks after one step; False without `listen`."""
        if self._interruptions is not None:
            self._interruptions.request(reason)
        return self._interruptions is not None

    def interruption(self) -> str | None:
        """Returns the reason of an `interrupt` that is due; adapters call it once after each step."""
        return None if self._interruptions is None else self._interruptions.stepped()

    def shares_of(self, dataset: Any, size: int | None) -> Shares:
        """Compares the ranks' datasets, of ``size`` examples or batches; all ranks call it."""
        mark = fingerprint(dataset) if self._own_data is None else str(self._own_data and dist.get_rank())
        found = self.gather({"mark": mark, "size": size})
        marks, sizes = [each["mark"] for each in found], [each["size"] for each in found]
        if unknown := {"", RANDOM} & {*marks}:
            marks = [max(unknown)] * len(marks)
        if size is not None and self._own_data is not False:
            marks = [f"{mark} {size}" for mark, size in zip(marks, sizes, strict=True)]
        shares = Shares(marks, sizes)
        if shares.is_own and 0 in sizes:
            raise ValueError(f"attach: rank {sizes.index(0)} has no batch; give every rank some examples")
        if shares.is_own and "own data" not in self._told:
            self._told.add("own data")
            lengths = f" of {', '.join(map(str, sizes))} examples; smaller ones repeat within an epoch"
            self.say(
                f"the ranks have different datasets{lengths if len({*sizes}) > 1 else ''}. Each is used "
                "whole; own_data=False divides them as if they were one"
            )
        return shares

    def restart_count(self) -> None:
        """Begins to count the program's collectives anew, after some that were expected."""
        counts = self.is_local and self.members is None and bool(self.states)
        self._counter = _Counter() if counts else None

    def warn_of_collective(self, call: str) -> None:
        """Warns, once in a run, that the program's ``call`` waits for the link."""
        if "collective" not in self._told:
            self._told.add("collective")
            warn(
                f"the program calls {call} between the rounds of local SGD. The result is exact, but each "
                "call waits for the link and the slowest rank; if it is only for logging, use this rank's "
                "value, or call it less often"
            )

    def warn_once(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            warn(text)

    def say(self, text: str) -> None:
        """Shows a line at the first rank of each machine."""
        if self.members is not None or os.environ.get("LOCAL_RANK", str(rank_and_world()[0])) == "0":
            report.say(text)

    def end(self) -> None:
        """Shows the last line, once. It sends nothing."""
        self.stop_listening()
        if self.states and not self._has_ended:
            self._has_ended = True
            is_fsdp = isinstance(self.states[0], dance.fsdp.Compression)
            self.say(report.last_line(self.stats(), sharded=is_fsdp))


class _Counter:
    """Finds the program's collectives by the default group's count, in steps with no message under way."""

    def __init__(self) -> None:
        self._steps = self._in_a_row = 0
        self._count = collectives_so_far()

    def begin_step(self) -> None:
        self._count = collectives_so_far()

    def found(self, delays: Iterable[int]) -> bool:
        """Ends a step, and returns whether it and the one before had collectives."""
        self._steps += 1
        is_quiet = not any(0 < delay < self._steps for delay in delays)
        self._in_a_row = self._in_a_row + 1 if is_quiet and collectives_so_far() != self._count else 0
        return self._in_a_row > 1
