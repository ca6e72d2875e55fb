"""`Run`: the logic that all adapters share, from adding a model to the line at the end of training."""

from __future__ import annotations

import secrets
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler

import dance.ddp
import dance.fsdp
from dance.base.snapshot import rank_and_world
from dance.ddp.parameters import find_ddp_module
from dance.distributed.groups.model_tensors import ModelTensors
from dance.distributed.groups.settings_check import GroupGather, gather_settings
from dance.distributed.groups.timeouts import LostPeerError, describe_failure
from dance.distributed.groups.torch_internals import PrefixStore, Store, get_store
from dance.distributed.members import Members
from dance.gradients.group_mean import GroupMean
from dance.integrations import report, sharded
from dance.integrations.agreement import Interruptions, Meetings
from dance.integrations.attachment import Attachment
from dance.integrations.averaging import Averaging
from dance.integrations.division import Division
from dance.integrations.migration import convert_run
from dance.integrations.options import check_gradient_options
from dance.local_sgd import LocalSGD
from dance.local_sgd.shards import check_optimizer


class Run(Attachment):
    """An `Attachment` with the methods that only adapters call.

    Attributes:
        models: The model of each of the `states`.
        device: The device of this rank's collectives.
        members: The option of that name. The trainer is then a single process, and only `states` communicate.
        own_data: The option of that name.
        site: The group over which the model is sharded, under local SGD.
        steps: Optimizer steps in this process, without its ``extra_steps``.
        is_tuned: Whether the ranks choose their interval.
        has_extra_steps: Whether a rank trains on while its message is late.
        division: Keeps the length of the epochs of a resumed run.
        averaging: Averages the models outside of their schedule.
    """

    restart_watch = None  # pickles up to version 0.13 look this up

    def __init__(self, codec: Any, every: Any, options: Mapping[str, Any]) -> None:
        super().__init__(codec, every, options)
        self.models: list[torch.nn.Module] = []
        self.device = torch.device("cpu")
        self.members: Members | None = options.get("members")
        self.own_data: bool | None = options.get("own_data")
        self.site: dist.ProcessGroup | None = None
        self.steps = 0
        self.extra_steps = 0
        self.is_tuned = every == "auto"
        self.has_extra_steps = bool(options.get("extra_steps"))
        self.notices = report.Notices(at_every_rank=self.members is not None)
        self.division = Division(self.notices)
        self.averaging = Averaging(self.gather, self.notices)
        self._optimizers: list[torch.optim.Optimizer] = []  # for the look-ahead
        self._store_prefix = ""
        self._interruptions: Interruptions | None = None
        self._has_ended = False
        self._has_left = False

    def __getstate__(self) -> dict[str, object]:
        """Leaves out the listener for interruptions, whose thread cannot be pickled."""
        return vars(self) | {"_interruptions": None}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update(convert_run(state))

    def gather[Json](self, value: Json) -> list[Json]:
        """Returns the JSON ``value`` of each rank of the trainer; all of them call it."""
        _, world = rank_and_world()
        if world == 1:
            return [value]
        try:
            rows = gather_settings({"value": value}, GroupGather(None, self.device))
        except RuntimeError as error:
            raise LostPeerError(describe_failure("attach: a comparison of the ranks", error)) from error
        if rows is None:  # all are equal
            return [value] * world
        return [row["value"] for row in rows]

    def add_model(self, model: torch.nn.Module, total_steps: int | None = None) -> None:
        """Starts compression for ``model``.

        For gradients the model is in DDP or sharded. Under local SGD it is bare, or sharded within a site.
        """
        state: report.State
        if self.is_local:
            state = self._start_local_sgd(model, total_steps)
            num_ranks = len(state.nodes)
        else:
            state = self._compress_gradients(model)
            if state.look_ahead is not None:
                state.look_ahead.add_optimizers(self._optimizers)
            num_ranks = dist.get_world_size()
        if self.members is None:  # or else `leave` closes it
            self.patches.on_undo(partial(_close_state, weakref.ref(state)))  # also if `clear` forgets it
        self.states.append(state)
        self.models.append(model)
        self._has_ended = False
        self.notices.say(report.format_first_line(model, state, self._options, num_ranks))

    def _start_local_sgd(self, model: torch.nn.Module, total_steps: int | None) -> LocalSGD:
        """Returns the `LocalSGD` of ``model``; ``total_steps`` is the length of the run, if known."""
        if any(isinstance(module, torch.nn.SyncBatchNorm) for module in model.modules()):
            raise ValueError(
                "attach: SyncBatchNorm makes all ranks communicate in every step; use BatchNorm, whose "
                "statistics local SGD averages"
            )
        if self.states and (self.has_extra_steps or self.members is not None):
            option = "extra_steps" if self.has_extra_steps else "members"
            raise ValueError(
                f"attach: local SGD with {option} takes one trained model, got a second; prepare them "
                f"together as a torch.nn.ModuleDict, or leave {option} out"
            )
        self.site = sharded.find_site_group(model)
        if self.members is None:
            run_id = self.gather(secrets.token_hex(8))[0]  # all take that of rank 0
            self._store_prefix = f"dance/attach/{run_id}"
            # Meetings tell through the store, without a collective, whether all ranks make a certain call.
            self.averaging.meetings = Meetings(self._open_store("meetings"), dist.get_world_size())
        options = dict(self._options)
        # With lockstep, ranks that send after different numbers of steps raise an error.
        options.setdefault("lockstep", self.members is None)
        if total_steps and self.is_tuned:
            options.setdefault("steps", total_steps)
        local = LocalSGD(model, **options)
        for optimizer in self.averaging.optimizers:
            local.add_optimizer(optimizer)
        self.averaging.models[local] = model
        return local

    def _compress_gradients(
        self, model: torch.nn.Module
    ) -> dance.ddp.CompressionState | dance.fsdp.Compression:
        """Attaches compression to a model under FSDP2 or DDP, and returns its state.

        The adapters turn DDP's initial broadcast off, so the tensors that differ are copied from rank 0 here.
        """
        is_sharded = sharded.is_sharded(model)
        check_gradient_options(self._options, sharded=is_sharded)
        codec = sharded.choose_codec(model, self._options.get("codec", "auto"))
        options: dict[str, Any] = self._options | {"codec": codec}
        if is_sharded:
            sharded.check_spans_all(model)
            return dance.fsdp.attach(model, **options)
        ddp = find_ddp_module(model)
        tensors = ModelTensors.from_parameters("attach", ddp.module).without(ddp.parameters_to_ignore)
        byte_counts = tensors.synchronize(
            tensors.trained,
            tensors.frozen,
            tensors.buffers,
            group=ddp.process_group,
            hierarchical=self._options.get("hierarchical", True),
        )
        self._setup_nbytes += sum(byte_counts)
        return dance.ddp.attach(ddp, **options)

    def _open_store(self, purpose: str) -> Store:
        """Returns a part of the default group's store that only this run uses, for this ``purpose``."""
        return PrefixStore(f"{self._store_prefix}/{purpose}", get_store())

    def check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Raises ValueError under local SGD for an optimizer that is sharded over all ranks."""
        if self.is_local:
            check_optimizer(optimizer)

    def add_optimizer(self, optimizer: torch.optim.Optimizer, after_eval: Callable[[], object]) -> None:
        """Gives an optimizer to local SGD or the look-ahead, for the present models and later ones.

        Calls ``after_eval`` when ``optimizer.eval()`` has moved the weights, as schedule-free optimizers do.
        """
        self.check_optimizer(optimizer)
        if "optimizer" in self._options:
            self._optimizers.append(optimizer)
            for state in self.states:
                state.look_ahead.add_optimizers(optimizer)
        if not self.is_local:
            return
        self.averaging.optimizers.append(optimizer)
        for local in self._local_sgds:
            local.add_optimizer(optimizer)
        if not callable(getattr(optimizer, "eval", None)):
            return
        vars(optimizer).pop("eval", None)  # as replaced by an earlier run
        evaluated_step = self.steps

        @self.patches.around(optimizer, "eval")
        def evaluate(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            """Runs ``optimizer.eval()``, and ``after_eval`` if this is the first call since a step."""
            nonlocal evaluated_step
            result = original(*args, **kwargs)
            if evaluated_step != self.steps:
                evaluated_step = self.steps
                self.averaging.moved.update(self._local_sgds)
                after_eval()
            return result

    def clear(self) -> None:
        """Forgets all models."""
        self.stop_listening()
        for state in self.states:
            if isinstance(state, dance.fsdp.Compression):
                state.detach()
        self.states = []
        self.models = []
        self._optimizers = []
        self.averaging.clear()
        self._setup_nbytes = 0

    def end_step(self, local_sgds: Iterable[LocalSGD] | None = None) -> None:
        """Ends an optimizer step, skipped or not, of all models or of those with these ``local_sgds``."""
        # If this block fails at this rank alone, later checkpoints do not wait for the peers.
        with self.averaging.emergencies.communicating():
            if self.is_local:
                for local in self._local_sgds if local_sgds is None else local_sgds:
                    self.averaging.forget_changes(local)
                    local.step()
        if self.is_late:
            self.extra_steps += 1
        else:
            self.steps += 1
            self.averaging.count_step()

    def load_states(self, snapshots: Iterable[Mapping[str, Any]]) -> None:
        """Loads a snapshot into each of the `states`."""
        for state, snapshot in zip(self.states, snapshots, strict=True):
            if self.members is None:
                state.load_state_dict(snapshot)
            else:
                self.members.record_checkpoint(snapshot.get("steps", 0))
                state.rejoin(snapshot)

    def record_checkpoint(self) -> None:
        """With ``members``, makes a restart wait for the checkpoint that this node has just completed."""
        if self.members is not None and self.states:
            self.members.record_checkpoint(self.states[0].steps)

    def leave(self, *, finished: bool | None = None) -> None:
        """With ``members``, leaves the other nodes; ``finished`` is that of `LocalSGD.close`."""
        if self.members is None:
            return
        self._has_left = True
        if self.states:
            self.states[0].close(finished=finished)
        else:
            self.members.close(finished=finished)

    def note_resume(self, scaler: GradScaler | None) -> None:
        """Notes that a checkpoint was loaded."""
        for local in self._local_sgds:
            self.averaging.forget_changes(local)
        for state in self.states:
            if isinstance(state, GroupMean) and scaler is not None and scaler.is_enabled():
                state.add_scaler(scaler)

    def sync(self) -> None:
        """Under local SGD, leaves all ranks with the same weights; all ranks call it."""
        self.averaging.sync()

    def listen(self) -> None:
        """Starts to pass `interrupt` on to all ranks; all of them call it, after `add_model`."""
        self.stop_listening()
        rank, world = rank_and_world()
        self._interruptions = Interruptions(self._open_store("interruptions"), rank, world)

    def stop_listening(self) -> None:
        """Ends the thread that `listen` has started, if there is one."""
        interruptions = self._interruptions
        self._interruptions = None
        if interruptions is not None:
            interruptions.close()

    def interrupt(self, reason: str) -> bool:
        """Makes `poll_interruption` return ``reason`` at all ranks after the same step.

        Returns False, and does nothing, unless `listen` was called.
        """
        if self._interruptions is None:
            return False
        self._interruptions.request(reason)
        return True

    def poll_interruption(self) -> str | None:
        """Returns the reason of an `interrupt` that is due; adapters call it once after each step."""
        if self._interruptions is None:
            return None
        reason = self._interruptions.count_step()
        # If a peer has not answered the request, this rank stops or saves without an average.
        self.averaging.is_alone = reason is not None and not self._interruptions.all_answered
        return reason

    def end(self) -> None:
        """Shows the last line, once. It sends nothing."""
        self.stop_listening()
        if not self.states or self._has_ended:
            return
        self._has_ended = True
        is_fsdp = isinstance(self.states[0], dance.fsdp.Compression)
        self.notices.say(report.format_last_line(self.stats(), sharded=is_fsdp))
        if not self.is_local:
            for state in self.states:
                state.pace.end()

    def close(self) -> None:
        try:
            self.stop_listening()
            if not self._has_left:
                self.leave()
        finally:
            super().close()
            self.models = []
            self._optimizers = []
            self.averaging.clear()


def _close_state(state_ref: weakref.ref[report.State]) -> None:
    state = state_ref()
    if state is not None:
        state.close()
