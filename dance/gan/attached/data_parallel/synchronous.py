"""The method "synchronous": every site has both networks, and each optimizer steps on the mean gradient.

`dance.synchronous` averages the gradients, and survives lost sites. This role adds the epochs of `attach`,
and BatchNorm over all sites. An epoch takes a round at its beginning and one at its end. Between them the
sites know its length, unless no loader has one; then they ask each other before every batch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeGuard, cast

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from dance.base.read_text import add_error_context
from dance.batch_norm import AllSitesNorm, find_layers_before_head
from dance.codecs import Like
from dance.distributed.groups.meters import GroupLink
from dance.distributed.groups.model_tensors import digest
from dance.gan.attached.base.model_set import ModelSet, State
from dance.gan.attached.base.role import MAIN_RANK, Role
from dance.gan.attached.base.rules import Method, Options
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.comparisons import ComparisonCheck
from dance.gan.attached.data_parallel.unseen_steps import UnseenSteps
from dance.gan.attached.diagnostics import habits
from dance.gan.attached.saving.schedule import can_store
from dance.lowrank.look_ahead import LookAhead, compute_lag
from dance.lowrank.settings import LowRankCodec
from dance.state.optimizer_states import Stateful
from dance.synchronous.catch_up import Tail, catch_up
from dance.synchronous.compression import parse_gradient_codec
from dance.synchronous.rounds import Round
from dance.synchronous.training_state import Snapshot, TrainingState, list_params
from dance.synchronous.watched import WatchedLockstep

_ADVICE = (
    ". To choose when gradients are averaged, call gan.average_gradients(optimizer) once before the loop, "
    "and then before each optimizer's clipping and step. Until that call, a site reads and changes only its "
    "own gradients. So it does with what the generator's pass leaves in the discriminator; to read their "
    "mean after the last step, call gan.average_gradients(d_optimizer) there too"
)


class _PlayersLookAhead(LookAhead):
    """Makes up for the whole lag of a momentum, because a delay makes the two players circle each other."""

    def find_length(self, group: Mapping[str, object]) -> float:
        return min(compute_lag(group), 1.0)


@dataclass
class _Epoch:
    """The epoch of the run, which a site that joins copies."""

    number: int = 0
    until_step: int | None = None  # None until it has begun

    def state_dict(self) -> dict[str, object]:
        return asdict(self)

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        vars(self).update(state)


class _CheckedState(TrainingState):
    """Explains why it cannot take the state of a site whose tensors have other names."""

    def load(self, snapshot: Snapshot) -> None:
        layer_names = {name for name, _ in self.model.named_modules()}
        unknown_names = [name for name in snapshot["tensors"] if name.rpartition(".")[0] not in layer_names]
        for averager in snapshot["method"]["averagers"].values():  # only buffers may be missing here
            unknown_names += averager["idle_rounds"].keys() - self.params.keys()
        if unknown_names:
            raise ValueError(
                f"attach: another rank has the tensor {min(unknown_names)}, but this one names it otherwise; "
                "pass attach the networks inside of wrappers such as nn.DataParallel and torch.compile"
            )
        super().load(snapshot)


def is_common_state(target: object) -> TypeGuard[Stateful]:
    """Returns whether ``target`` is a GradScaler or a scheduler. Others, such as loaders, differ by site.

    The schedulers of timm, Accelerate and scripts have no base class, but hold an optimizer or a scheduler.
    """
    if isinstance(target, (LRScheduler, GradScaler)):
        return True
    attributes = getattr(target, "__dict__", {}).values()
    if isinstance(target, Optimizer) or not isinstance(target, Stateful):
        return False
    is_scheduler = any(isinstance(value, (Optimizer, LRScheduler)) for value in attributes)
    return is_scheduler and can_store(target.state_dict())


class SharedModule:
    """A module such as a moving average, which the script may update at one rank only.

    While ``may_be_newer`` returns True, it does not take the state of a rank that never updates its own.
    """

    def __init__(self, module: nn.Module, may_be_newer: Callable[[], bool]) -> None:
        self._module = module
        self._may_be_newer = may_be_newer
        self._is_updated = False
        self._loaded_digests = self._compute_digests()

    def _compute_digests(self) -> list[int]:
        return [digest(value) for value in self._module.state_dict().values() if isinstance(value, Tensor)]

    def state_dict(self) -> State:
        self._is_updated = self._is_updated or self._compute_digests() != self._loaded_digests
        return {"values": self._module.state_dict(), "is_updated": self._is_updated}

    def load_state_dict(self, state: State) -> None:
        if state["is_updated"] or not self._may_be_newer():
            self._module.load_state_dict(state["values"])
            self._loaded_digests = self._compute_digests()


class SynchronousSite(Role):
    """A rank of the synchronous method.

    It copies the state of a run in progress while the sites of that train, and enters it in `connect`.
    """

    steps_after_loop = 0  # no mean would precede such a step

    def __init__(self, setup: RankSetup) -> None:
        generators = setup.generators
        discriminators = setup.discriminators
        options = setup.options
        super().__init__(generators + discriminators, setup.options, setup.progress)
        self._cluster = setup.cluster
        self._codec = parse_gradient_codec(cast(Like, options.gradient_codec))
        self._epoch = _Epoch()
        self._tail: Tail | None = None
        self._has_left = False  # the loop, by a break or an exception
        self._has_trained = setup.constants.has_own_values
        self._is_closed = False

        self._state = _CheckedState(
            _join_networks(generators, discriminators),
            self.models.optimizers,
            _group_params(generators, discriminators),
            codec=self._codec,
            look_ahead=_PlayersLookAhead("auto") if isinstance(self._codec, LowRankCodec) else LookAhead(0),
            advice=_ADVICE,
        )
        self._state.objects["the epoch"] = self._epoch
        self._lockstep = WatchedLockstep(self._state)
        self._unseen_steps = UnseenSteps(self._state)
        self._exact_layers = _choose_exact_layers(self.models, discriminators, options)
        shared_modules = () if options.method.batch_norm in ("local", "none") else self.models.modules
        self.norm = AllSitesNorm(shared_modules, exact=self._exact_layers, add_up=self._add_up_statistics)
        if options.batch_norm == "auto":
            self.norm.spare_own_statistics(generators.modules)
        self._state.riders.append(self.norm)
        self._state.kept_equal = self.norm.tracked_layers
        probed_modules = () if "probe" in options.without else discriminators.modules
        self._comparisons = ComparisonCheck(probed_modules)
        self._state.riders.append(self._comparisons)
        if self._cluster.recovery is not None:
            self._tail = catch_up(self._cluster.recovery.members, self._state)

    def connect(self) -> SynchronousSite:
        """Begins to train in the group that the ranks have formed."""
        self._lockstep.connect(self._cluster.recovery, self._cluster.group, self._tail)
        if self._lockstep.team.has_joined:
            self._follow_run()
        return self

    @property
    def is_main_a_site(self) -> bool:
        return True

    @property
    def method(self) -> Method:
        method = super().method
        details = [f"gradients travel as {self._codec}"]
        if self._state.look_ahead.length != 0:
            details.append("an optimizer with momentum keeps the weights up to one update ahead")
        if self._exact_layers and method.batch_norm != "exact":
            details.append(
                f"{len(self._exact_layers)} BatchNorm layers before a head take exact statistics, which "
                "costs a round trip for each in every forward and backward pass"
            )
        if self._state.changing.names:
            details.append("tensors that change without a gradient are averaged")
        return replace(method, details=(*method.details, *details))

    def share_objects(self, objects: Mapping[str, object]) -> None:
        """Lets a site that joins copy the schedulers, the loss scale and moving averages."""
        for name, target in objects.items():
            if isinstance(target, nn.Module):
                self._state.objects[name] = SharedModule(target, self._may_have_newer_modules)
            elif is_common_state(target):
                self._state.objects[name] = target

    def _may_have_newer_modules(self) -> bool:
        """Returns whether the script may have updated a module here alone, under ``if gan.is_main:``."""
        return self._cluster.node == MAIN_RANK and self._has_trained

    def average_gradients(self, optimizer: Optimizer) -> None:
        self._lockstep.average_now(self.models.optimizers.index(optimizer))

    def _meet(self) -> None:
        """Lets sites leave and join, and follows the others if they have gone on."""
        self._state.step = self.progress.step
        self._epoch.number = self.progress.epoch
        self._lockstep.meet()
        if self._lockstep.team.arrived is None:
            return
        self._unseen_steps.forget_weights()
        if self._lockstep.team.has_joined or self._state.step != self.progress.step:
            self._follow_run()

    def _follow_run(self) -> None:
        self.has_joined = True
        self.was_absent = True
        self.progress.step = self._state.step
        self.run_epoch = self._epoch.number

    def begin_epoch(self, length: int, weight: float) -> int | None:
        if weight == 0:
            raise ValueError(
                'attach: with method="synchronous" every rank trains, but this one has no data; give it a '
                "loader, or start only the sites"
            )
        self.sectors.weights.clear()  # those of a state that another method has saved
        self._lockstep.set_weight(weight)
        self.norm.set_share(weight)
        self._has_left = False
        while not self.is_behind_run:
            self._meet()
            if not self.is_behind_run and (self._epoch.until_step is not None or self._open_epoch(length)):
                return self._epoch.until_step
        return None

    def _open_epoch(self, length: int) -> bool:
        """Agrees on the length of the epoch. Returns False if this site has been away meanwhile."""

        def make_table(round_: Round) -> Tensor:
            table = torch.zeros(len(round_.nodes), 2, dtype=torch.float32, device="cpu")
            table[round_.nodes.index(self._cluster.node)] = torch.tensor(
                [length, habits.tell_seed()], device="cpu"
            )
            return table.flatten()

        table = self._lockstep.add_up(
            f"the beginning of epoch {self.progress.epoch}", make_table, shares=True
        )
        if table is None:
            return False
        lengths, seeds = table.view(-1, 2).T.long().tolist()
        self._epoch.until_step = self.progress.step + max(lengths)
        if self._cluster.node == MAIN_RANK and self.progress.epoch == 0:
            habits.warn_about_equal_seeds(dict(zip(self._lockstep.team.nodes, seeds, strict=False)))
        return True

    def advance(self, is_done: bool) -> bool:
        self._end_step()
        self._state.step = self.progress.step
        is_over = None
        while is_over is None:
            # A site that has left its loop could not take a new one through the rest of the epoch.
            if not self._has_left or self._lockstep.team.is_away:
                self._meet()
            is_over = self.is_behind_run or self._ask_if_over(is_done)
        if not is_over and not self._has_left:
            if self._comparisons.will_collapse:
                self._has_left = True
                raise ValueError(
                    "attach: the discriminator compares samples, as minibatch deviation and packing do, and "
                    "the sites' data differ. A real batch has one site's data, so the generator would "
                    "collapse to those of one site. Give each sample a group of its own, as "
                    "mbstd_group_size=1 does in StyleGAN2 and StyleGAN3, and pac=1 in CTGAN. "
                    'without=["probe"] turns this check off'
                )
            self._lockstep.begin_step()
        return is_over

    def _end_step(self) -> None:
        if self._lockstep.in_step:
            self._lockstep.end_step()
            self.norm.end_step()
            self._comparisons.end_step()
            self._unseen_steps.end_step(self._lockstep.num_rounds)
            self._has_trained = True

    def _ask_if_over(self, is_done: bool) -> bool | None:
        """Returns whether all sites are done with the epoch; None if this one has been away meanwhile."""
        epoch = self._epoch
        assert epoch.until_step is not None
        if self.progress.step < epoch.until_step and not self._has_left:
            return False
        is_busy = torch.tensor([not is_done], dtype=torch.float32, device="cpu")
        with add_error_context("", ". If an iterator is used up, pass a loader that can be read again"):
            num_busy = self._lockstep.add_up(f"the end of epoch {epoch.number}", lambda _: is_busy)
        if num_busy is None:
            return None
        if num_busy > 0:
            return False
        self._lockstep.team.defer_joins()  # a new site would ask again
        self._lockstep.share_all()
        if self._lockstep.team.is_away:
            return None
        epoch.until_step = None
        return True

    def abandon_epoch(self) -> None:
        self._end_step()
        self._has_left = True

    def leave_epoch(self) -> None:
        """Tells the others nothing yet, since they go on without this site if its script has failed."""
        self.abandon_epoch()

    def _add_up_statistics(self, values: Tensor) -> Tensor:
        """Returns the sum of a float64 vector over the sites, and outside of a step the site's own."""
        if not self._lockstep.in_step:
            return values
        # Sums of such short leading parts are exact in float32.
        leading = values.bfloat16().double()
        parts = torch.cat([leading, values - leading])
        with add_error_context("", ". Put calls that only some sites make under torch.no_grad()"):
            sums = self._lockstep.add_up("the statistics of a BatchNorm", lambda _: parts)
        return values if sums is None else sums.double().view(2, -1).sum(0).to(values.device)

    def state_dict(self) -> State:
        return {
            **super().state_dict(),
            "lockstep": self._lockstep.state_dict(),
            "norm": self.norm.state_dict(),
        }

    def load_state_dict(self, state: State) -> None:
        """Loads its own state, or the networks of another method; nothing at a site that has joined."""
        if self.has_joined:
            return
        super().load_state_dict(state)
        if "lockstep" in state:
            self._lockstep.load_state_dict(state["lockstep"])
            self.norm.load_state_dict(state["norm"])

    def stats(self) -> dict[str, Any]:
        reading = None if self._is_closed else GroupLink(self._cluster.group.message_group).read()
        team = self._lockstep.team
        return {
            "mbps": None if reading is None else reading.rate_mbps,
            "bytes_sent": team.traffic.bytes_sent,
            "raw_bytes": team.traffic.raw_bytes,
            "wait_s": team.traffic.wait_s,
            "codecs": {name: mean.describe() for name, mean in self._state.means.items()},
            "nodes": team.nodes,
            "rounds": team.traffic.rounds,  # all-reduces, each of which waits for the other sites
        }

    def close(self, *, failed: bool) -> None:
        self._is_closed = True
        self._comparisons.close()
        self._lockstep.close()
        self.norm.remove()
        self._cluster.close(finished=not failed)


def _join_networks(generators: ModelSet, discriminators: ModelSet) -> nn.Module:
    networks = {"generator": generators.modules, "discriminator": discriminators.modules}
    return nn.ModuleDict({name: nn.ModuleList(modules) for name, modules in networks.items()})


def _group_params(generators: ModelSet, discriminators: ModelSet) -> dict[str, list[Tensor]]:
    """Returns the parameters by the optimizers that step them, since these read their gradients together."""
    owners: dict[Tensor, list[str]] = {}
    for name, models in (("generator", generators), ("discriminator", discriminators)):
        for index, optimizer in enumerate(models.optimizers):
            for param in list_params(optimizer):
                owners.setdefault(param, []).append(f"{name} {index}" if len(models.optimizers) > 1 else name)
    groups: dict[str, list[Tensor]] = {}
    for param, names in owners.items():
        groups.setdefault(" and ".join(names), []).append(param)
    return groups


def _choose_exact_layers(models: ModelSet, discriminators: ModelSet, options: Options) -> list[nn.Module]:
    """Returns the BatchNorm layers that wait for the statistics of all sites."""
    if options.method.batch_norm == "exact":
        return models.list_batch_norms()
    if options.batch_norm != "auto":
        return []
    return [layer for module in discriminators.modules for layer in find_layers_before_head(module)]
