"""Builds the role of this rank for `attach`, and moves it to the point at which the run continues.

The method says which role that is. A process that runs alone has the plain `Role`.

In a fault-tolerant run a restarted rank can join a run in progress.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from weakref import WeakSet

import torch.distributed as dist
from torch import nn

from dance.bandwidth.link import LinksLike, parse_links
from dance.base.moved import offer_moved_classes
from dance.distributed import exchange
from dance.distributed.members import Members
from dance.gan.attached.base.arguments import Options, check_min_nodes, describe_settings
from dance.gan.attached.base.constant_buffers import ConstantBuffers
from dance.gan.attached.base.model_set import ModelSet, ModelState
from dance.gan.attached.base.role import LOG, MAIN_RANK, Position, Progress, Role
from dance.gan.attached.base.sector_marks import mark_optimizers, take_mark
from dance.gan.attached.cluster.groups import Cluster, get_rank, runs_alone
from dance.gan.attached.cluster.start import RankSetup, Start, Status, agree_on_start
from dance.gan.attached.diagnostics.advice import log_replicas
from dance.gan.attached.methods.spec import MethodSpec
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.attached.untrained_discriminator import allow_saving

if TYPE_CHECKING:
    from dance.gan.attached.saving.checkpoints import Checkpoints

# The discriminators that a role of this process has trained. A later `attach` may come with new optimizers.
_TRAINED_DISCRIMINATORS: WeakSet[nn.Module] = WeakSet()


class RoleBuilder:
    """Call `load_checkpoint` if there is a folder, then `agree_with_peers`, `make_role` and `resume`."""

    def __init__(
        self,
        spec: MethodSpec,
        generators: ModelSet,
        discriminators: ModelSet,
        options: Options,
        members: Members | None,
        links: LinksLike | None,
    ) -> None:
        self.is_alone = runs_alone(members)
        self.rank = MAIN_RANK if self.is_alone else get_rank(members)
        self.checkpoints: Checkpoints | None = None
        self.generators = generators
        self.discriminators = discriminators
        self._all_models = generators + discriminators
        self._constants = ConstantBuffers(discriminators)
        self.options = options
        marked_sectors = take_mark(self._all_models.optimizers)
        self._sectors = options.sectors or marked_sectors
        self._settings = describe_settings(options, self._all_models)
        self._discriminator_backup: ModelState | None = None
        self.spec = spec
        self._progress = Progress()
        self.link = None
        if links is not None and not self.is_alone:
            num_ranks = (
                dist.get_world_size() if members is None else max(self.rank, *members.progress.nodes) + 1
            )
            self.link = exchange.EmulatedLink(parse_links(links, num_ranks), self.rank)
        self._cluster = None if self.is_alone else Cluster(members, self._settings, options, self._progress)
        self.attendance = None if self._cluster is None else self._cluster.attendance

    @contextmanager
    def leave_on_error(self) -> Iterator[None]:
        """Leaves a fault-tolerant run if the block fails, so that no peer waits for this rank."""
        try:
            yield
        except BaseException:
            if self._cluster is not None and self._cluster.recovery is not None:
                self._cluster.close(finished=False)
            if self.link is not None:
                self.link.close(drains=True)  # the peers may need the last message to raise the same error
            raise

    def load_checkpoint(self, folder: str | os.PathLike[str]) -> None:
        """Opens ``folder``, and loads this rank's networks from its newest checkpoint, if there is one."""
        from dance.gan.attached.saving.checkpoints import Checkpoints  # only runs with a folder need it

        files = CheckpointFiles(folder, self.rank)
        saved = files.read_newest()
        if self._cluster is not None and saved is not None and saved.settings["main_has_data"]:
            self._cluster.admit_main()
        main_has_data = self._main_has_data
        if saved is not None and self.rank != MAIN_RANK:  # a site saves the same with any rank 0
            main_has_data = bool(saved.settings["main_has_data"])
        models = self._select_trained_models()
        self.checkpoints = Checkpoints(
            files,
            saved,
            models,
            self._all_models,
            self._constants,
            {**self._settings, "main_has_data": main_has_data},
            self._cluster,
            self.spec.are_same_settings,
        )

    @property
    def _main_has_data(self) -> bool:
        return self._cluster is None or self._cluster.main_has_data

    def _select_trained_models(self) -> ModelSet:
        """Returns the networks that this rank trains, and therefore saves."""
        if not self.options.is_model_parallel:
            return self._all_models
        if self.rank != MAIN_RANK:
            return self.discriminators
        if self._main_has_data:
            return self._all_models
        return self.generators

    def agree_with_peers(self) -> Start:
        """Returns the point at which all ranks start, after they have compared their checkpoints."""
        status = self._make_status()
        has_trained = status.d_steps > 0 or status.position.step > 0
        if self._cluster is not None:
            self.spec.prepare(self._make_setup(self._cluster), has_trained=has_trained)
        has_only_served = self.options.is_model_parallel and not self._is_d_node
        self._constants.has_own_values = status.d_steps > 0 if has_only_served else has_trained
        # Rank 0 may become a site, and sites may join a later start of a process that runs alone.
        if not self._constants.has_own_values and (self.options.is_model_parallel or self._cluster is None):
            self._constants.mark_all()
        if self._cluster is None:
            start = Start(status.position, is_exact=False)
        else:
            start = agree_on_start(self._make_setup(self._cluster), status, self._settings)
            self._cluster.start_step = start.position.step
        if self.options.is_model_parallel and has_trained:
            # A new site receives the discriminator of a peer, which `resume` may have to undo.
            self._discriminator_backup = self.discriminators.state_dict()
        return start

    @property
    def _is_d_node(self) -> bool:
        return self.options.is_model_parallel and (self.rank != MAIN_RANK or self._main_has_data)

    def _make_setup(self, cluster: Cluster) -> RankSetup:
        return RankSetup(
            generators=self.generators,
            discriminators=self.discriminators,
            constants=self._constants,
            options=self.options,
            progress=self._progress,
            cluster=cluster,
        )

    def _make_status(self) -> Status:
        """Returns the evidence of how far this rank's networks have been trained before `attach`."""
        position = Position()
        exact_nodes = []
        if self.checkpoints is not None:
            position = self.checkpoints.position
            exact_nodes = self.checkpoints.exact_nodes
        d_steps = self.discriminators.count_steps()
        if any(layer in _TRAINED_DISCRIMINATORS for layer in self.discriminators.layers()):
            d_steps = max(d_steps, 1)
        return Status(
            position=position,
            exact_nodes=exact_nodes,
            g_steps=self.generators.count_steps(),
            d_steps=d_steps,
            # Autograd counts the in-place writes to a tensor in `_version`.
            g_writes=sum(parameter._version for parameter in self.generators.trained_parameters()),
            sectors=self._sectors,
            main_has_data=self._main_has_data,
        )

    def make_role(self) -> Role:
        """Returns the role of this rank, connected to its peers."""
        if self._cluster is None:
            return Role(self._all_models, self._progress)
        # Sites cannot see or clear the gradients that earlier training has left at a rank without data.
        for optimizer in self.generators.optimizers:
            optimizer.zero_grad()
        role = self.spec.make_role(self._make_setup(self._cluster))
        if role.takes_data:
            self._save_as_site()
        return role

    def _save_as_site(self) -> None:
        """Lets rank 0 save its discriminator."""
        allow_saving(self.discriminators)
        if self.checkpoints is not None and self.rank == MAIN_RANK:
            self.checkpoints.admit_main(self._all_models)

    def resume(self, role: Role, start: Start) -> None:
        """Moves a new role to ``start``, or to the epoch of the run in progress that it has joined."""
        role.choice = self.options.choice
        if self._cluster is not None and self._cluster.recovery is not None:
            self._cluster.recovery.sectors = role.sectors
        is_exact = start.is_exact and not role.has_joined  # a fault may have come after the agreement
        if not role.has_joined:
            role.progress.epoch = start.position.epoch
            role.progress.step = start.position.step
            role.sectors.is_halved = start.sectors == "halves"
            role.sectors.is_guessed = start.sectors is None
        if not self.is_alone:
            mark_optimizers(self._all_models.optimizers, role.sectors)
            if self._is_d_node:
                self._constants.list_in_optimizers()
        if self.checkpoints is not None:
            saved_step = self.checkpoints.position.step
            if role.has_joined:
                self._check_not_ahead(role, saved_step)
                role.progress.epoch = role.run_epoch
            if self.options.is_model_parallel and self.rank == MAIN_RANK:
                _warn_if_generator_is_behind(role, saved_step)
                if role.has_joined:  # the feedback since its checkpoint has died with the last rank 0
                    role.missed_steps.update(
                        dict.fromkeys(role.stats()["nodes"], role.progress.step - saved_step)
                    )
            self.checkpoints.load_role(role, is_exact=is_exact)
        if self._discriminator_backup is not None and not is_exact:  # an exact resume has loaded it
            role.restore_discriminator(self._discriminator_backup)
        if role.takes_data:
            self._note_site()

    def _note_site(self) -> None:
        """Notes that this rank trains its discriminators from now on."""
        if self.options.choice.has_replicas and not self.is_alone:
            log_replicas(self.rank)
        _TRAINED_DISCRIMINATORS.update(self.discriminators.modules)

    def add_main_site(self, g_node: Role) -> Role:
        """Returns the role of a rank 0 that has only served so far, and has got a loader."""
        assert self._cluster is not None
        assert g_node.add_site is not None
        self._cluster.admit_main()
        role = g_node.add_site()
        role.choice = self.options.choice
        self._save_as_site()
        self._constants.list_in_optimizers()
        self._note_site()
        return role

    def check_serving(self) -> None:
        """Raises ValueError if the run has too few sites without rank 0."""
        assert self._cluster is not None
        check_min_nodes(self.options, len(self._cluster.group.nodes) - 1)

    def _check_not_ahead(self, role: Role, saved_step: int) -> None:
        """Leaves the run and raises ValueError if joining it would discard a more advanced checkpoint."""
        if saved_step > role.progress.step + self.options.max_lead_steps:
            role.close(failed=True)
            raise ValueError(
                f"attach: this rank has a checkpoint of step {saved_step}, but the others "
                f"began without it and are at step {role.progress.step}; stop them, and start all together"
            )


def _warn_if_generator_is_behind(role: Role, saved_step: int) -> None:
    """Warns if the only checkpoint of the generator, that of rank 0, is older than those of the sites."""
    if saved_step < role.progress.step - 1:
        LOG.warning(
            f"dance.gan: the generator was last saved at step {saved_step}; the run continues "
            f"at step {role.progress.step}, which the sites had reached"
        )


offer_moved_classes(__name__)
