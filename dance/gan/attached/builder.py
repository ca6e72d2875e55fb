"""Builds the role of this rank for `attach`, and moves it to the point at which the run continues.

The method says which role that is. A process that runs alone has the plain `Role`.

In a fault-tolerant run a restarted rank can join a run in progress.
"""

from __future__ import annotations

import os
from weakref import WeakSet

import torch.distributed as dist
from torch import nn

from dance.bandwidth.link import LinksLike, parse_links
from dance.base.moved import offer_moved_classes
from dance.distributed import exchange
from dance.distributed.members import Members, Notes
from dance.gan.attached.base.arguments import describe_settings, name_tensors_in_errors
from dance.gan.attached.base.constant_buffers import ConstantBuffers
from dance.gan.attached.base.model_set import ModelSet, State
from dance.gan.attached.base.role import LOG, MAIN_RANK, Position, Progress, Role
from dance.gan.attached.base.rules import Options
from dance.gan.attached.base.sector_marks import mark_optimizers, take_mark
from dance.gan.attached.batches import LoaderLengths
from dance.gan.attached.cluster.groups import Cluster, get_rank, open_notes, runs_alone
from dance.gan.attached.cluster.start import RankSetup, Start, Status, agree_on_start
from dance.gan.attached.methods import MethodSpec
from dance.gan.attached.rescue import allow_saving
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.attached.saving.checkpoints import Checkpoints
from dance.gan.scores.at_sites.board import Board

# The discriminators that a role of this process has trained. A later `attach` may come with new optimizers.
_TRAINED_DISCRIMINATORS: WeakSet[nn.Module] = WeakSet()


class RoleBuilder:
    """Holds what a rank has beside its role. Call `build` once."""

    def __init__(
        self,
        spec: MethodSpec,
        generators: ModelSet,
        discriminators: ModelSet,
        options: Options,
        members: Members | None,
        links: LinksLike | None,
    ) -> None:
        self.spec = spec
        self.generators = generators
        self.discriminators = discriminators
        self.models = generators + discriminators
        self.options = options
        self.members = members
        self.is_alone = runs_alone(members)
        self.rank = MAIN_RANK if self.is_alone else get_rank(members)
        self.checkpoints: Checkpoints | None = None
        self.notes: Notes | None = None
        self.lengths: LoaderLengths | None = None
        self.board: Board | None = None
        self.resumed_batches = 0
        """Of the first epoch, before its checkpoint was saved."""
        self.link = None
        if links is not None and not self.is_alone:
            num_ranks = (
                dist.get_world_size() if members is None else max(self.rank, *members.progress.nodes) + 1
            )
            self.link = exchange.EmulatedLink(parse_links(links, num_ranks), self.rank)
        self._constants = ConstantBuffers(discriminators)
        self._is_halved = take_mark(self.models.optimizers)
        self._settings = describe_settings(options, self.models)
        self._discriminator_backup: State | None = None
        self._progress = Progress()
        self.cluster = None if self.is_alone else Cluster(members, self._settings, options, self._progress)

    def build(self, folder: str | os.PathLike[str] | None) -> Role:
        """Returns this rank's connected role. After an error it leaves the run, so that no peer waits."""
        try:
            with name_tensors_in_errors(self.generators, self.discriminators):
                if folder is not None:
                    self._load_checkpoint(CheckpointFiles(folder, self.rank))
                role, start = self._connect()
        except BaseException:
            if self.cluster is not None and self.cluster.recovery is not None:
                self.cluster.close(finished=False)
            if self.link is not None:
                self.link.close(drains=True)  # the peers may need the last message to raise the same error
            raise
        self._resume(role, start)
        return role

    def _load_checkpoint(self, files: CheckpointFiles) -> None:
        """Loads the networks that this rank trains from its newest checkpoint, if there is one."""
        saved = files.read_newest()
        if self.cluster is not None and saved is not None and saved.settings["main_has_data"]:
            self.cluster.admit_main()
        main_has_data = self._main_has_data
        if saved is not None and self.rank != MAIN_RANK:  # a site saves the same with any rank 0
            main_has_data = bool(saved.settings["main_has_data"])
        models = self.models
        if self.options.is_model_parallel and self.rank != MAIN_RANK:
            models = self.discriminators
        elif not self._main_has_data:
            models = self.generators
        settings = {**self._settings, "main_has_data": main_has_data}
        self.checkpoints = Checkpoints(files, models, self.models, self._constants, settings, self.cluster)
        if saved is not None:
            self.checkpoints.load_networks(saved, has_replicas=self.options.has_replicas)

    @property
    def _main_has_data(self) -> bool:
        return self.cluster is None or self.cluster.main_has_data

    @property
    def _is_d_node(self) -> bool:
        return self.options.is_model_parallel and (self.rank != MAIN_RANK or self._main_has_data)

    def _connect(self) -> tuple[Role, Start]:
        """Returns the role, and the point at which all ranks start after they have compared checkpoints."""
        options = self.options
        status = self._make_status()
        has_trained = status.d_steps > 0 or status.position.step > 0
        has_only_served = options.is_model_parallel and not self._is_d_node
        self._constants.has_own_values = status.d_steps > 0 if has_only_served else has_trained
        # Rank 0 may become a site, and sites may join a later start of a process that runs alone.
        if not self._constants.has_own_values and (options.is_model_parallel or self.is_alone):
            self._constants.mark_all()
        if self.cluster is None:
            return Role(self.models, options, self._progress), Start(status.position, is_exact=False)
        self.notes = open_notes(self.rank, self.members)
        self.lengths = LoaderLengths(self.rank, self.members, self.notes)
        self.board = Board(self.rank, self.notes, self.members, options.patience_s)
        setup = RankSetup(
            self.generators, self.discriminators, self._constants, options, self._progress, self.cluster
        )
        make_role = self.spec.prepare(setup)
        start = agree_on_start(setup, status, self._settings)
        self.cluster.start_step = start.position.step
        if options.is_model_parallel and has_trained:
            # A new site receives the discriminator of a peer, which `_resume` may have to undo.
            self._discriminator_backup = self.discriminators.state_dict()
        # Sites cannot see or clear the gradients that earlier training has left at a rank without data.
        for optimizer in self.generators.optimizers:
            optimizer.zero_grad()
        return make_role(), start

    def _make_status(self) -> Status:
        """Returns the evidence of how far this rank's networks have been trained before `attach`."""
        d_steps = self.discriminators.count_steps()
        if any(layer in _TRAINED_DISCRIMINATORS for layer in self.discriminators.layers()):
            d_steps = max(d_steps, 1)
        return Status(
            position=Position() if self.checkpoints is None else self.checkpoints.position,
            exact_nodes=[] if self.checkpoints is None else self.checkpoints.exact_nodes,
            g_steps=self.generators.count_steps(),
            d_steps=d_steps,
            is_halved=self._is_halved,
            main_has_data=self._main_has_data,
        )

    def _resume(self, role: Role, start: Start) -> None:
        """Moves a new role to ``start``, or to the epoch of the run in progress that it has joined."""
        if self.cluster is not None and self.cluster.recovery is not None:
            self.cluster.recovery.sectors = role.sectors
        is_exact = start.is_exact and not role.has_joined  # a fault may have come after the agreement
        if not role.has_joined:
            role.progress.epoch = start.position.epoch
            role.progress.step = start.position.step
            role.sectors.is_halved = start.is_halved
            self.resumed_batches = start.position.batch
        if not self.is_alone:
            mark_optimizers(self.models.optimizers, role.sectors)
        if role.takes_data:
            self._note_site()
        if self.checkpoints is not None:
            self._follow_checkpoint(role, self.checkpoints.position.step)
            self.checkpoints.load_role(role, is_exact=is_exact)
        if self._discriminator_backup is not None and not is_exact:  # an exact resume has loaded it
            role.restore_discriminator(self._discriminator_backup)

    def _follow_checkpoint(self, role: Role, saved_step: int) -> None:
        """Raises ValueError if joining the run would discard a more advanced checkpoint."""
        step = role.progress.step
        if role.has_joined:
            if saved_step > step + self.options.max_lead_steps:
                role.close(failed=True)
                raise ValueError(
                    f"attach: this rank has a checkpoint of step {saved_step}, but the others "
                    f"began without it and are at step {step}; stop them, and start all together"
                )
            role.progress.epoch = role.run_epoch
        if self.options.is_model_parallel and self.rank == MAIN_RANK:  # only it saves the generator
            if saved_step < step - 1:
                LOG.warning(
                    f"dance.gan: the generator was last saved at step {saved_step}; the run continues "
                    f"at step {step}, which the sites had reached"
                )
            if role.has_joined:  # the feedback since its checkpoint has died with the last rank 0
                role.missed_steps.update(dict.fromkeys(role.stats()["nodes"], step - saved_step))

    def _note_site(self) -> None:
        """Notes that this rank trains its discriminators from now on, and may save them."""
        _TRAINED_DISCRIMINATORS.update(self.discriminators.modules)
        if self.is_alone:
            return
        allow_saving(self.discriminators)
        if self.checkpoints is not None and self.rank == MAIN_RANK:
            self.checkpoints.admit_main()
        if self._is_d_node:
            self._constants.list_in_optimizers()
        if self.options.has_replicas:
            LOG.warning(
                f"dance.gan: at rank {self.rank} BatchNorm sees only the batch of its GPU, because it is "
                "within nn.DataParallel; start a process for each GPU to let the rules for BatchNorm apply"
            )

    def add_main_site(self, g_node: Role) -> Role:
        """Returns the role of a rank 0 that has only served so far, and has got a loader."""
        assert self.cluster is not None
        assert g_node.add_site is not None
        self.cluster.admit_main()
        role = g_node.add_site()
        self._note_site()
        return role


offer_moved_classes(__name__)
