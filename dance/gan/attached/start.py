"""Lets all ranks agree before a run where it continues, and whose networks it starts from.

Ranks may have resumed from different checkpoints, those of dance or the script's own, and some from none. A
site is a rank with data. In the model parallel layout only rank 0 trains the generator, and the sites train
discriminators; in the data parallel layout all train both. `Members` tracks the live ranks (nodes) of a
fault-tolerant run, and regroups: it forms a new process group of them. Its flag ``joins`` says that this rank
has been restarted, or has come late; a group's ``joined`` lists all ranks with that flag.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from typing import NamedTuple

import torch
import torch.distributed as dist

from dance.base.site_names import get_withdrawn_ranks
from dance.distributed.members import Group, Members
from dance.distributed.recovery import transfer
from dance.distributed.settings_check import GroupGather, check_same, gather_settings
from dance.errors import PeerError
from dance.gan.attached.model_set import ModelSet, ModelState
from dance.gan.attached.network import destroy_group, new_gloo_group
from dance.gan.attached.role import LOG, MAIN_RANK, Position

_START_S = 600.0  # for the other ranks to start
_RESTART_S = 120.0  # after a restart of all; then the run continues without the missing ones
# These bound the size of the networks and optimizers that a rank accepts from a peer.
_MAX_STATE_FACTOR = 8  # the bytes of a tensor with its optimizer state, relative to the tensor alone
_TENSOR_OVERHEAD_NBYTES = 4096
_STATE_OVERHEAD_NBYTES = 1 << 20


class _Age(NamedTuple):
    """How long a network has been trained. In comparisons the checkpoint counts first."""

    checkpoint_step: int
    optimizer_steps: int


_UNTRAINED = _Age(checkpoint_step=0, optimizer_steps=0)


@dataclass(frozen=True)
class Status:
    """The evidence of earlier training that a rank sends to the others."""

    position: Position  # the epoch and step of its checkpoint; zero without one
    exact_nodes: list[int]  # the ranks with which that checkpoint resumes bit for bit; empty if it does not
    # The steps of the generator's and the discriminator's optimizers reveal a checkpoint of the script's own.
    g_steps: int
    d_steps: int
    g_writes: int  # to the generator's weights; `load_state_dict` adds to those of the initialization

    @property
    def generator_age(self) -> _Age:
        return _Age(self.position.step, self.g_steps)

    @property
    def discriminator_age(self) -> _Age:
        return _Age(self.position.step, self.d_steps)


@dataclass(frozen=True)
class Start:
    """The position at which all ranks continue, and whether they resume there bit for bit."""

    position: Position
    is_exact: bool


def agree_on_start(
    status: Status,
    generators: ModelSet,
    discriminators: ModelSet,
    settings: Mapping[str, object],
    members: Members | None,
) -> Start:
    """Returns where the run starts, and gives trained networks to the ranks that need them.

    A rank that joins a run in progress has nobody to agree with, and gets the position of its own ``status``.
    ValueError is raised if the ranks differ in ``settings``.
    """
    start = Start(status.position, is_exact=False)
    group_context = _open_fixed_group() if members is None else _open_member_group(members)
    with group_context as group:
        if group is not None:
            if members is None:  # no rank can continue without the others
                check_same("attach", settings, group.process_group)
            statuses = _gather_statuses(group, status, settings)
            start = _choose_start(statuses)
            if not start.is_exact:
                _share_networks(group, statuses, generators, discriminators, settings)
                rank = group.nodes[group.process_group.rank()]
                _warn_about_loaded_weights(rank, statuses)
    return start


@contextmanager
def _open_fixed_group() -> Iterator[Group | None]:
    """Yields a temporary gloo group of all ranks, and destroys it once all have finished the block."""
    process_group = new_gloo_group()
    try:
        yield Group(generation=0, nodes=tuple(range(dist.get_world_size())), process_group=process_group)
        dist.barrier(process_group)
    finally:
        destroy_group(process_group)


@contextmanager
def _open_member_group(members: Members) -> Iterator[Group | None]:
    """Yields a group of the live ranks if all of them are starting, and None if some are already training.

    The loss of a peer ends the block without an error. After a ValueError this rank leaves the run.
    """
    group = _regroup(members)
    if members.joins and group.joined != group.nodes:  # a run is in progress
        yield None
        return
    members.joins = False
    try:
        with suppress(PeerError, RuntimeError):  # the next regrouping deals with a lost rank
            yield group
    except ValueError:
        _wait_for_peers(group)
        members.close()
        raise
    _wait_for_peers(group)


def _wait_for_peers(group: Group) -> None:
    """Waits until all ranks have finished with ``group``."""
    with suppress(RuntimeError):  # the first rank to regroup ends this group
        group.process_group.barrier().wait()


def _regroup(members: Members) -> Group:
    """Forms a group of the live ranks. A restarted rank first waits a while for all the others.

    The store outlives a run, so without this wait the first rank to restart would begin alone.
    """
    if members.joins:
        world_size = int(os.environ.get("WORLD_SIZE", "1"))
        # A rank whose invitation to the run was withdrawn will not come.
        ranks = set(range(world_size)) - get_withdrawn_ranks()
        LOG.warning(
            f"dance.gan: rank {members.node} joins the run, or waits up to {_RESTART_S:g} s for all ranks"
        )
        with suppress(PeerError):
            return members.regroup(min_nodes=len(ranks), timeout_s=_RESTART_S)
    return members.regroup(timeout_s=_START_S)


def _gather_statuses(group: Group, status: Status, settings: Mapping[str, object]) -> dict[int, Status]:
    """Returns the status of every rank whose settings equal those of the group's first rank.

    It raises ValueError at the ranks whose settings differ.
    """
    message = {"status": asdict(status), "settings": dict(settings)}
    messages = gather_settings(message, GroupGather(group.process_group, torch.device("cpu")))
    if messages is None:  # all ranks have sent the same
        return dict.fromkeys(group.nodes, status)
    first_settings = messages[0]["settings"]
    for name, value in settings.items():
        if first_settings.get(name) != value:
            raise ValueError(
                f"attach: ranks differ in {name}: {first_settings.get(name)} at rank {group.nodes[0]}, "
                f"{value} here; pass the same at all ranks"
            )
    statuses = {}
    for rank, peer_message in zip(group.nodes, messages, strict=True):
        if peer_message["settings"] == first_settings:
            fields = peer_message["status"]
            position = Position(**fields.pop("position"))
            statuses[rank] = Status(position, **fields)
    return statuses


def _choose_start(statuses: Mapping[int, Status]) -> Start:
    """Returns the most advanced position.

    It is exact if these very ranks have all saved that step in full.
    """
    positions = [status.position for status in statuses.values()]
    is_one_point = len({(position.epoch, position.step) for position in positions}) == 1
    has_same_nodes = all(status.exact_nodes == list(statuses) for status in statuses.values())
    return Start(max(positions, key=Position.sort_key), is_exact=is_one_point and has_same_nodes)


def _share_networks(
    group: Group,
    statuses: Mapping[int, Status],
    generators: ModelSet,
    discriminators: ModelSet,
    settings: Mapping[str, object],
) -> None:
    """Sends trained networks to the first rank that uses them, from which the layouts copy them later.

    In the model parallel layout, a rank whose network has been trained at all keeps it.
    """
    generator_ages = {rank: status.generator_age for rank, status in statuses.items()}
    if settings["layout"] == "data-parallel":
        _send_most_trained(group, generator_ages, generators + discriminators, "networks")
        return
    if generator_ages.get(MAIN_RANK) == _UNTRAINED:
        _check_generator_exists(statuses)
        _send_most_trained(group, generator_ages, generators, "generator")
    sites = [rank for rank in statuses if rank != MAIN_RANK or settings["main_has_data"]]
    discriminator_ages = {site: statuses[site].discriminator_age for site in sites}
    if sites and discriminator_ages[sites[0]] == _UNTRAINED:
        _send_most_trained(group, discriminator_ages, discriminators, "discriminator")


def _warn_about_loaded_weights(rank: int, statuses: Mapping[int, Status]) -> None:
    """Warns if this ``rank`` seems to have loaded generator weights that those of rank 0 will replace.

    Without an optimizer's state, the only hint is that they were written more often, which is too weak to act
    on.
    """
    if MAIN_RANK not in statuses or any(status.generator_age != _UNTRAINED for status in statuses.values()):
        return
    if statuses[rank].g_writes > statuses[MAIN_RANK].g_writes:
        LOG.warning(
            f"dance.gan: rank {rank} seems to have loaded weights that rank 0 has not, but the run starts "
            "from those of rank 0. To resume from them, stop now, and load them there too"
        )


def _check_generator_exists(statuses: Mapping[int, Status]) -> None:
    """Raises ValueError if a site has a checkpoint, given that the generator of rank 0 is untrained."""
    step = max(status.position.step for status in statuses.values())
    if step:
        raise ValueError(
            f"attach: the sites have checkpoints of step {step}, but rank 0 has none, and only it "
            "saves the generator; give rank 0 its folder, or give all ranks empty ones to start anew"
        )


def _send_most_trained(group: Group, ages: Mapping[int, _Age], models: ModelSet, name: str) -> None:
    """Copies ``models``, with the optimizers, from the most trained rank in ``ages`` to the first one.

    All ranks of ``group`` call it. ``name`` describes the networks in the log.
    """
    receiver = next(iter(ages))
    donor = max(ages, key=lambda rank: ages[rank])
    if donor == receiver:
        return
    max_nbytes = _STATE_OVERHEAD_NBYTES
    for tensor in models.tensors():
        max_nbytes += _MAX_STATE_FACTOR * tensor.nbytes + _TENSOR_OVERHEAD_NBYTES
    state: ModelState | None = transfer(
        group.process_group, group.nodes, {receiver: donor}, models.state_dict, max_nbytes
    )
    if state is None:  # this rank is not the receiver
        return
    for optimizer_state, optimizer in zip(state["optimizers"], models.optimizers, strict=True):
        # The hyperparameters belong to the local schedulers.
        optimizer_state["param_groups"] = optimizer.state_dict()["param_groups"]
    models.load_state_dict(state)
    LOG.warning(
        f"dance.gan: rank {receiver} takes the {name} of rank {donor}, which resumed from a later step"
    )
