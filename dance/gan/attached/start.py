"""The meeting of all ranks before a run: they agree where it continues, and whose networks it starts from.

Ranks may have resumed from different checkpoints, ours or the script's own, and some from none.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass

import torch
import torch.distributed as dist

from dance.base.site_names import withdrawn
from dance.distributed.members import Group, Members
from dance.distributed.recovery import transfer
from dance.distributed.settings_check import check_same, gather_over, gather_settings
from dance.errors import PeerError
from dance.gan.attached.network import new_gloo_group, release
from dance.gan.attached.role import LOG, MAIN, Position, Side

_START_S = 600.0  # for the other ranks to start
_RESTART_S = 120.0  # after a restart of all; then the run continues without the missing ones


@dataclass(frozen=True)
class Status:
    """What a rank has resumed."""

    position: Position
    exact_nodes: list[int]  # with whom its checkpoint resumes bit for bit; empty if it does not
    g_steps: int  # of the optimizers, which show that the script has loaded a checkpoint of its own
    d_steps: int
    g_writes: int  # to the generator's weights; `load_state_dict` adds to those of the initialization


@dataclass(frozen=True)
class Start:
    """What the ranks have agreed on."""

    position: Position
    is_exact: bool


def meet(status: Status, g: Side, d: Side, settings: Mapping[str, object], members: Members | None) -> Start:
    """Gives the trained networks to the ranks that need them. A rank that joins a run keeps its own."""
    start = Start(status.position, is_exact=False)
    with _open_group(members) as group:
        if group is not None:
            if members is None:  # no rank can continue without the others
                check_same("attach", settings, group.process_group)
            statuses = _gather_statuses(group, status, settings)
            start = _choose_start(statuses)
            if not start.is_exact:
                _share_networks(group, statuses, g, d, settings)
                _warn_about_loaded_weights(group.nodes[group.process_group.rank()], statuses)
    return start


@contextmanager
def _open_group(members: Members | None) -> Iterator[Group | None]:
    if members is None:
        process_group = new_gloo_group()
        try:
            yield Group(generation=0, nodes=tuple(range(dist.get_world_size())), process_group=process_group)
            dist.barrier(process_group)
        finally:
            release(process_group)
        return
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
    with suppress(RuntimeError):  # the first rank to regroup ends this group
        group.process_group.barrier().wait()


def _regroup(members: Members) -> Group:
    """The store outlives a run, so without this wait the first rank to restart would begin alone."""
    if members.joins:
        ranks = set(range(int(os.environ.get("WORLD_SIZE", "1")))) - withdrawn()
        LOG.warning(
            f"dance.gan: rank {members.node} joins the run, or waits up to {_RESTART_S:g} s for all ranks"
        )
        with suppress(PeerError):
            return members.regroup(min_nodes=len(ranks), timeout_s=_RESTART_S)
    return members.regroup(timeout_s=_START_S)


def _gather_statuses(group: Group, status: Status, settings: Mapping[str, object]) -> dict[int, Status]:
    """Returns the statuses of the ranks that have the first one's settings; raises at the others."""
    message = {"status": asdict(status), "settings": dict(settings)}
    messages = gather_settings(message, gather_over(group.process_group, torch.device("cpu")))
    if messages is None:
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
    positions = [status.position for status in statuses.values()]
    is_one_point = len({(position.epoch, position.step) for position in positions}) == 1
    has_same_nodes = all(status.exact_nodes == list(statuses) for status in statuses.values())
    return Start(max(positions, key=Position.sort_key), is_exact=is_one_point and has_same_nodes)


def _share_networks(
    group: Group, statuses: Mapping[int, Status], g: Side, d: Side, settings: Mapping[str, object]
) -> None:
    """The layouts start from the networks of their first rank, so that rank must have trained ones."""

    def g_progress(rank: int) -> tuple[int, int]:
        return statuses[rank].position.step, statuses[rank].g_steps

    def d_progress(rank: int) -> tuple[int, int]:
        return statuses[rank].position.step, statuses[rank].d_steps

    if settings["layout"] == "data-parallel":
        _send_most_trained(group, list(statuses), g_progress, g + d, "networks")
        return
    if MAIN in statuses and not any(g_progress(MAIN)):
        _check_generator_exists(statuses)
        _send_most_trained(group, list(statuses), g_progress, g, "generator")
    sites = [rank for rank in statuses if rank != MAIN or settings["main_has_data"]]
    if sites and not any(d_progress(sites[0])):
        _send_most_trained(group, sites, d_progress, d, "discriminator")


def _warn_about_loaded_weights(rank: int, statuses: Mapping[int, Status]) -> None:
    """Weights without an optimizer's state give only a hint that they are trained."""
    if MAIN not in statuses or any(status.g_steps or status.position.step for status in statuses.values()):
        return
    if statuses[rank].g_writes > statuses[MAIN].g_writes:
        LOG.warning(
            f"dance.gan: rank {rank} seems to have loaded weights that rank 0 has not, but the run starts "
            "from those of rank 0. To resume from them, stop now, and load them there too"
        )


def _check_generator_exists(statuses: Mapping[int, Status]) -> None:
    step = max(status.position.step for status in statuses.values())
    if step:
        raise ValueError(
            f"attach: the sites have checkpoints of step {step}, but rank 0 has none, and only it "
            "saves the generator; give rank 0 its folder, or give all ranks empty ones to start anew"
        )


def _send_most_trained(
    group: Group, ranks: list[int], progress: Callable[[int], tuple[int, int]], side: Side, name: str
) -> None:
    """Copies ``side``, with its optimizers, from the most advanced of ``ranks`` to the first one."""
    donor = max(ranks, key=progress)
    if donor == ranks[0]:
        return
    max_nbytes = sum(8 * tensor.nbytes + 4096 for tensor in side.tensors()) + (1 << 20)
    state = transfer(group.process_group, group.nodes, {ranks[0]: donor}, side.state_dict, max_nbytes)
    if state is None:
        return
    for saved, optimizer in zip(state["optimizers"], side.optimizers, strict=True):
        saved["param_groups"] = optimizer.state_dict()["param_groups"]  # they belong to the local schedulers
    side.load_state_dict(state)
    LOG.warning(
        f"dance.gan: rank {ranks[0]} takes the {name} of rank {donor}, which resumed from a later step"
    )
