"""The training loop of `dance train` at one rank: a `Recipe` on the public `gan.attach`."""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn

from dance.codecs.packet import derive_seed
from dance.gan.attached import AttachedGan, attach
from dance.gan.attached.saving.checkpoint_files import CheckpointFiles
from dance.gan.attached.saving.outside import load_rank
from dance.gan.builtin import hub
from dance.gan.builtin.adaptive import SECOND_ROWS, Decision, find_saved_row, find_switch_round
from dance.gan.builtin.config import HUB
from dance.gan.builtin.d_node import read_orders
from dance.gan.builtin.migration import restore_residual
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.models.losses import choose_loss
from dance.gan.builtin.models.weights import list_trained, read_weights
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.painting import PainterNode, decode_fit, encode_fit
from dance.gan.builtin.pauses import Pauses
from dance.gan.builtin.recipes import choose_codec, choose_recipe, matches_images, sends_orders, weigh_sites
from dance.gan.builtin.session import Session
from dance.gan.builtin.step import GNode, build_d_node, build_players
from dance.gan.common.torch_defaults import seeded


def train(session: Session) -> None:
    """Trains until the run ends. The adaptive layout saves its second row in a subfolder."""
    config = session.config
    with seeded(derive_seed(config.seed, 0, session.node, "rank", "layers")):
        rank = _Rank(session)
        switch_round = find_switch_round(config)
        if switch_round is None:
            rank.train(None, session.checkpoints)
            return
        row = _find_second_row(session)
        if row is None:
            if rank.train(None, session.checkpoints, until=switch_round):
                return
            row = rank.decision.row
            if session.meeting is not None:
                session.meeting.post("second row", row.encode())
                session.meeting.renew_members()
        else:  # This rank may have been killed before it saved in the second row.
            rank.load(session.checkpoints)
        rank.train(row, session.checkpoints / row, first_round=switch_round)


def _find_second_row(session: Session) -> str | None:
    """Returns the row that the adaptive layout has chosen, if any. The hub tells nodes that are new."""
    row = find_saved_row(session.checkpoints)
    meeting = session.meeting
    if meeting is None:
        return row
    if session.node == HUB:
        if row is not None:
            meeting.post("second row", row.encode())
        meeting.post("row is posted", b"yes")
    meeting.wait_for(lambda: meeting.read("row is posted"), f"node {HUB}")
    return next((row for row in SECOND_ROWS if row.encode() == meeting.read("second row")), None)


def _has_halved_sectors(checkpoints: Path, node: int) -> bool:
    """Returns whether the saved weights depend on sectors that are halves."""
    checkpoint = CheckpointFiles(checkpoints, node).read_newest()
    return checkpoint is not None and checkpoint.sectors["is_halved"]


class _OutlierGuard:
    """Spoils a network whose norm has grown by ``factor``, so that the engine restores the shared one."""

    def __init__(self, network: nn.Module, factor: float | None) -> None:
        self._network = network
        self._limit = None if factor is None else factor * read_weights(network).norm()

    @torch.no_grad()
    def check(self) -> None:
        if self._limit is not None and read_weights(self._network).norm() > self._limit:
            for parameter in list_trained(self._network).values():
                parameter.fill_(torch.nan)


class _Rank:
    """The networks of one process. A hub has no `DNode`; its discriminator only has the shapes."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.config = config = session.config
        parts = session.data.parts
        self.shape = tuple(parts[0].shape[1:])
        self.sizes = [len(part) for part in parts]
        self.number = session.node if config.has_hub else session.node + 1
        self.g_node = GNode(config, self.shape)
        self.d_node = build_d_node(config, parts[self.number - 1], self.number) if self.number else None
        self.players = build_players(self.g_node, self.d_node, self.shape)
        self.decision = Decision(config)

    def train(
        self, row: str | None, checkpoints: Path, first_round: int = 0, until: int | None = None
    ) -> bool:
        """Trains by one row of the recipes, and returns whether the run is over."""
        config = self.config
        gan, is_served = self._attach(row, checkpoints)
        gan.register_for_checkpointing(g_node=self.g_node, decision=self.decision)
        if config.resume is not None and config.has_hub and not is_served:
            restore_residual(gan, checkpoints)
        hook = self.g_node.optimizer.register_step_post_hook(lambda *_: self.g_node.end_round())
        if is_served and not gan.is_main:
            hook.remove()
        metrics = self.decision.metrics
        with (
            hook,
            closing(gan),
            Pauses(self.session, gan, self._finish, metrics, until=until, first_round=first_round) as pauses,
        ):
            while pauses.goes_on():
                if config.paints:
                    self._share_fits(gan)
                self._train_epoch(gan, pauses, first_round, is_served=is_served)
                pauses.end_epoch()
            if not pauses.is_over:
                self.decision.decide(list(gan.ask(lambda _: None, lambda _: self.decision.sketches).values()))
                gan.ask(lambda _: metrics(), self.decision.load_state_dict)
        return pauses.is_over

    def load(self, checkpoints: Path) -> None:
        """Takes the state in which another row has ended, if this rank has saved one."""
        progress = load_rank(checkpoints, self.session.node, self.players)
        if progress is not None:
            self.g_node.load_state_dict(progress.objects["g_node"])
            self.decision.load_state_dict(progress.objects["decision"])
            self.session.usage.load_state_dict(progress.objects["usage"])

    def _attach(self, row: str | None, checkpoints: Path) -> tuple[AttachedGan, bool]:
        """Returns the GAN, and whether only the hub has the generator."""
        config = self.config
        recipe = choose_recipe(config, self.sizes, row)
        is_served = recipe.layout == "model-parallel"
        generator = self.g_node.network
        weighted = None
        if is_served and config.acgan.feedback_weights != "mean":
            loss = choose_loss(config).generator
            weighting = hub.Weighting(config.acgan.feedback_weights, loss, config.acgan.weight_sharpness)
            generator = weighted = hub.WeightedGenerator(generator, weighting)
        if is_served and sends_orders(config):
            is_halved = config.acgan.sectors and _has_halved_sectors(checkpoints, self.session.node)
            generator = hub.OrderedGenerator(generator, partial(read_orders, config, is_halved=is_halved))
        gan = attach(
            *self.players._replace(generator=generator),
            **vars(recipe),
            codec=choose_codec(config, recipe),
            links=config.links,
            weight=self._find_weight(),
            batch_norm="local",
            without="closing_round",
            members=self.session.members,
            checkpoints=checkpoints,
            await_hub=is_served and config.timeout,
        )
        if weighted is not None:
            gan.add_generator_loss(weighted.compute_loss)
        return gan, is_served

    def _find_weight(self) -> float:
        return weigh_sites(self.config, self.session.data.parts)[self.number - 1] if self.number else 1.0

    def _share_fits(self, gan: AttachedGan) -> None:
        """Gives rank 0 the Gaussians that it lacks. Its first epoch may begin without some D-Nodes."""
        fits = self.g_node.fits
        if isinstance(self.d_node, PainterNode):
            fits[self.number] = self.d_node.fit
        if gan.is_main and len(fits) >= self.config.d_nodes:  # It may have returned within an epoch.
            return
        answers = gan.ask(
            lambda rank: rank + self.number not in fits,
            lambda is_missing: encode_fit(fits[self.number]) if is_missing else None,
        )
        for rank, packets in answers.items():
            if packets is not None:
                fits[rank + self.number] = decode_fit(packets, net_shape(self.config, self.shape))

    def _train_epoch(self, gan: AttachedGan, pauses: Pauses, first_round: int, *, is_served: bool) -> None:
        """A batch is the number of its round, by which the D-Node finds its images. A hub has none."""
        config = self.config
        g_node, d_node = self.g_node, self.d_node
        if d_node is None:
            for _ in gan.samples(None, inputs=tuple):  # `list` would wait for the length.
                pass
            return
        randn = gan.randn if config.sectors or config.acgan.sectors else torch.randn
        guard = _OutlierGuard(d_node.discriminator, config.outlier)
        has_orders = is_served and sends_orders(config)
        make_inputs = d_node.write_order if has_orders else partial(d_node.draw_inputs, randn=randn)
        for _, output in gan.samples(pauses.loader(int), inputs=make_inputs):
            inputs = read_orders(config, gan.inputs) if has_orders else gan.inputs
            round_index = first_round + gan.step
            fakes, form = (output, None) if isinstance(output, Tensor) else output
            with self.decision.watch(round_index, g_node.generator, d_node.discriminator):
                match = gan.match if is_served and matches_images(config) else None
                d_node.train(round_index, fakes, inputs, match)
                guard.check()
                g_node.begin_round(round_index)
                g_node.optimizer.zero_grad()
                if form is None:
                    torch.autograd.backward(fakes, d_node.compute_feedback(fakes, inputs))
                else:
                    logits = d_node.score(fakes, inputs)
                    torch.autograd.backward(hub.fill_in(form, logits, len(d_node.batches.data)))
                g_node.optimizer.step()
            pauses.end_step(d_node.d_loss, d_node.g_loss)

    def _finish(self) -> FinishedGenerator:
        return FinishedGenerator(self.config, self.shape, self.g_node.pack())
