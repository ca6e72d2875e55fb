"""Lets all ranks agree before a run where it continues, and whose networks it starts from.

Ranks may have resumed from different checkpoints, those of dance or the script's own, and some from none. In
the model parallel layout only rank 0 trains the generator, and the sites train discriminators; in the data
parallel layout all train both.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from contextlib import suppress
from dataclasses import asdict, dataclass

import torch
from torch import Tensor

from dance.base.records import convert
from dance.distributed.groups.settings_check import GroupGather, gather_settings
from dance.distributed.members import Group
from dance.errors import PeerError
from dance.gan.attached.base.constant_buffers import ConstantBuffers
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import LOG, MAIN_RANK, Position, Progress
from dance.gan.attached.base.rules import Options
from dance.gan.attached.cluster.donation import donate_networks, donate_optimizers
from dance.gan.attached.cluster.groups import Cluster
from dance.gan.attached.cluster.recovery import is_overtaken


@dataclass(frozen=True)
class RankSetup:
    """All that the role of a rank is built from."""

    generators: ModelSet
    discriminators: ModelSet
    constants: ConstantBuffers
    options: Options
    progress: Progress
    cluster: Cluster

    @property
    def models(self) -> ModelSet:
        return self.generators + self.discriminators


type _Age = tuple[int, int]  # how long a network has trained: by its checkpoint, then by its optimizer
_UNTRAINED = (0, 0)


@dataclass(frozen=True)
class Status:
    """The evidence of earlier training that a rank sends to the others."""

    position: Position  # the epoch and step of its checkpoint; zero without one
    exact_nodes: list[int]  # the ranks with which that checkpoint resumes bit for bit; empty if it does not
    # The steps of the generator's and the discriminator's optimizers reveal a checkpoint of the script's own.
    g_steps: int
    d_steps: int
    is_halved: bool  # whether the mark of its optimizers names halves as its sectors
    main_has_data: bool  # if the script or the checkpoint tells

    @property
    def generator_age(self) -> _Age:
        return self.position.step, self.g_steps

    @property
    def discriminator_age(self) -> _Age:
        return self.position.step, self.d_steps


@dataclass(frozen=True)
class Start:
    """The position at which all ranks continue, whether they resume there bit for bit, and their sectors."""

    position: Position
    is_exact: bool
    is_halved: bool = False


def agree_on_start(setup: RankSetup, status: Status, settings: Mapping[str, object]) -> Start:
    """Forms the first group, gives trained networks to the ranks that need them, and returns the start.

    A rank that joins a run in progress has nobody to agree with, and gets the position of its own ``status``.
    ValueError is raised if the ranks differ in ``settings``.
    """
    cluster = setup.cluster
    if cluster.recovery is None:
        group = cluster.form_fixed_group(settings)
        return _compare_checkpoints(setup, group, status, settings)
    while True:
        roster = cluster.recovery.enter()
        with suppress(PeerError, RuntimeError):  # a rank was lost
            if not roster.statuses:
                return _compare_checkpoints(setup, roster.group, status, settings)
            if not is_overtaken(roster, status.position.step):
                cluster.recovery.check_restart(roster, status.position.step)
                return Start(status.position, is_exact=False)


def _compare_checkpoints(
    setup: RankSetup, group: Group, status: Status, settings: Mapping[str, object]
) -> Start:
    """Agrees on the start in a ``group`` of new processes."""
    statuses = _gather_statuses(group, status, settings)
    if any(peer.main_has_data for peer in statuses.values()):
        setup.cluster.admit_main()
    start = _choose_start(statuses)
    if not start.is_exact:
        _share_networks(setup, group, statuses)
    return start


def _gather_statuses(group: Group, status: Status, settings: Mapping[str, object]) -> dict[int, Status]:
    """Returns the status of every rank whose settings equal those of the group's first rank.

    It raises ValueError at the ranks whose settings differ.
    """
    message = {"status": asdict(status), "settings": dict(settings)}
    messages = gather_settings(message, GroupGather(group.message_group, torch.device("cpu")))
    if messages is None:  # all ranks have sent the same
        return dict.fromkeys(group.nodes, status)
    first_settings = messages[0]["settings"]
    for name, value in settings.items():
        if first_settings.get(name) != value:
            raise ValueError(
                f"attach: ranks differ in {name}: {first_settings.get(name)} at rank {group.nodes[0]}, "
                f"{value} here; pass the same at all ranks"
            )
    peers = zip(group.nodes, messages, strict=True)
    return {rank: convert(row["status"], Status) for rank, row in peers if row["settings"] == first_settings}


def _choose_start(statuses: Mapping[int, Status]) -> Start:
    """Returns the most advanced position.

    It is exact if these very ranks have all saved that step in full.
    """
    positions = [status.position for status in statuses.values()]
    is_one_point = len({(position.epoch, position.step) for position in positions}) == 1
    has_same_nodes = all(status.exact_nodes == list(statuses) for status in statuses.values())
    position = max(positions, key=Position.sort_key)
    is_halved = any(status.is_halved for status in statuses.values())
    return Start(position, is_exact=is_one_point and has_same_nodes, is_halved=is_halved)


def _share_networks(setup: RankSetup, group: Group, statuses: Mapping[int, Status]) -> None:
    """Sends trained networks to the ranks that need them.

    In the data parallel layout those are all that are behind, since any of them may be the only survivor. In
    the model parallel layout it is the first rank that uses a network, unless it has trained its own.
    """
    generator_ages = {rank: status.generator_age for rank, status in statuses.items()}
    if not setup.options.is_model_parallel:
        donor = max(generator_ages, key=lambda rank: generator_ages[rank])
        ages = {rank: status.discriminator_age for rank, status in statuses.items()}
        if ages[donor] == _UNTRAINED < max(ages.values()):  # the donor was a G-Node without data
            _send_most_trained(group, ages, [donor], setup.discriminators, "discriminator")
        newest_age = generator_ages[donor]
        receivers = [rank for rank, age in generator_ages.items() if age < newest_age]
        _send_most_trained(group, generator_ages, receivers, setup.models, "networks")
        return
    if generator_ages.get(MAIN_RANK) == _UNTRAINED:
        if step := max(status.position.step for status in statuses.values()):
            raise ValueError(
                f"attach: the sites have checkpoints of step {step}, but rank 0 has none, and only it "
                "saves the generator; give rank 0 its folder, or give all ranks empty ones to start anew"
            )
        _send_most_trained(group, generator_ages, [MAIN_RANK], setup.generators, "generator")
    main_has_data = any(status.main_has_data for status in statuses.values())
    sites = [rank for rank in statuses if rank != MAIN_RANK or main_has_data]
    discriminator_ages = {site: statuses[site].discriminator_age for site in sites}
    if sites and discriminator_ages[sites[0]] == _UNTRAINED:
        with setup.constants.allow_copies() as statistics:
            withheld = _send_most_trained(
                group, discriminator_ages, sites[:1], setup.discriminators, "discriminator", statistics
            )
        setup.constants.note_withheld(withheld, donor=max(sites, key=lambda site: discriminator_ages[site]))


def _send_most_trained(
    group: Group,
    ages: Mapping[int, _Age],
    receivers: list[int],
    models: ModelSet,
    name: str,
    private: Set[Tensor] = frozenset(),
) -> list[Tensor]:
    """Copies ``models``, with the optimizers, from the most trained rank in ``ages`` to ``receivers``.

    All ranks of ``group`` call it. ``name`` describes the networks in the log. Where the donor's tensors are
    ``private``, the receivers keep their own, and return them.
    """
    donor = max(ages, key=lambda rank: ages[rank])
    withheld = donate_networks(models, group, donor, receivers, private)
    donate_optimizers(models, group, donor, receivers)
    rank = group.nodes[group.message_group.rank()]
    if rank in receivers and rank != donor:
        LOG.warning(
            f"dance.gan: rank {rank} takes the {name} of rank {donor}, which resumed from a later step"
        )
    return withheld
