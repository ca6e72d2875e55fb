"""The loop of a simulated run: train a round, save, report."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from dance.codecs.packet import derive_seed
from dance.distributed.devices.pcie import are_finite
from dance.errors import NonFiniteError
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.saving.outside import Progress, load_rank, save_rank
from dance.gan.builtin.adaptive import find_saved_row, find_switch_round
from dance.gan.builtin.config import HUB
from dance.gan.builtin.migration import RESIDUAL
from dance.gan.builtin.models.build import net_shape
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.reports import Saver, explain_divergence, find_next_pause, is_saved
from dance.gan.builtin.output.rows import Row
from dance.gan.builtin.output.usage import Usage
from dance.gan.builtin.painting import decode_fit, encode_fit
from dance.gan.builtin.recipes import choose_codec, choose_recipe, weigh_sites
from dance.gan.builtin.session import Session
from dance.gan.builtin.simulate.network import Network
from dance.gan.builtin.simulate.nodes import Node, Site
from dance.gan.builtin.simulate.rounds import DataParallel, Layout, ModelParallel
from dance.gan.builtin.simulate.sharing import ModelMean
from dance.gan.common.torch_defaults import seeded
from dance.state.optimizer_states import Stateful

_CHECK_EVERY = 10  # rounds between two looks at the losses, each of which waits for a GPU


def simulate(session: Session) -> None:
    """Trains all nodes until the run ends. It resumes from the session's checkpoints, if there are any."""
    with seeded(derive_seed(session.config.seed, 0, HUB, "rank", "layers")):
        _Simulation(session).run()


def _list_saved(node: Node, usage: Usage) -> dict[str, Stateful]:
    return {"g_node": node.g_node, "decision": node.decision, "usage": usage}


class _Simulation:
    rounds_done: int
    row: str | None

    def __init__(self, session: Session) -> None:
        assert session.output is not None
        self.session = session
        self.output = session.output
        self.config = config = session.config
        parts = session.data.parts
        self.shape = tuple(parts[0].shape[1:])
        self.network = Network(config)
        self.sites = {
            index + config.has_hub: Site(config, part, index + 1, weight)
            for index, (part, weight) in enumerate(zip(parts, weigh_sites(config, parts), strict=True))
        }
        self.main = Node(config, self.shape) if config.has_hub else self.sites[HUB]
        self.nodes: dict[int, Node] = {HUB: self.main, **self.sites}
        self.has_halved_sectors = False
        self._saver = Saver(config)
        self._resume()
        self._share_fits()

    def run(self) -> None:
        output = self.output
        output.begin(self.rounds_done)
        while self._goes_on():
            pause = find_next_pause(self.config, self.rounds_done)
            self._train_round()
            output.advance(self.rounds_done)
            if pause > self.rounds_done or pause == self.config.rounds:
                continue
            if is_saved(self.config, pause):
                self._check_weights()
                self._saver.save(self._save, pause)
            output.record(pause, self._list_rows(), self._finish(), **self._measure())
        if self.rounds_done > self._saved_round:
            self._check_weights()
            self._save()
        if self.rounds_done >= self.config.rounds:
            self.layout.finish(self.rounds_done)
        self.session.rounds_done = self.rounds_done
        output.end(self.rounds_done, self._list_rows(), self._finish(), **self._measure())

    def _goes_on(self) -> bool:
        if self.rounds_done >= self.config.rounds or self.session.stop.is_requested:
            return False
        return not self.output.is_spent(self._list_rows, self.network.virtual_s)

    def _train_round(self) -> None:
        if self.row is None and self.rounds_done == find_switch_round(self.config):
            self._decide()
        self.network.begin_round(self.rounds_done)
        try:
            self.layout.train_round(self.rounds_done)
        except NonFiniteError:  # which speaks of packets
            raise explain_divergence(self.config, "messages between nodes", self.rounds_done + 1) from None
        self.rounds_done += 1
        if self.rounds_done % _CHECK_EVERY == 0 and not are_finite(
            [x.d_node.d_loss for x in self.sites.values()]
        ):
            self._check_weights()

    def _check_weights(self) -> None:
        for node in self.nodes.values():
            if not are_finite([node.weights]):
                name = "generator" if are_finite([node.d_weights]) else "discriminator"
                raise explain_divergence(self.config, f"the {name}'s parameters", self.rounds_done)

    def _decide(self) -> None:
        """Continues the adaptive layout with its second row. The hub takes the optimizer of a site."""
        self.main.decision.decide([site.decision.sketches for site in self.sites.values()])
        for site in self.sites.values():
            site.decision.load_state_dict(self.main.decision.metrics())
        self.main.g_node.optimizer.load_state_dict(deepcopy(self.sites[1].g_node.optimizer.state_dict()))
        self.row = self.main.decision.row
        self.layout = self._make_layout()

    def _make_layout(self) -> Layout:
        recipe = choose_recipe(self.config, [len(part) for part in self.session.data.parts], self.row)
        self.network.codecs = Codecs(choose_codec(self.config, recipe))
        layout = ModelParallel if recipe.layout == "model-parallel" else DataParallel
        return layout(recipe, self.main, self.sites, self.network, self._first_round, self.has_halved_sectors)

    def _share_fits(self) -> None:
        """Gives node 0 the Gaussians of a painter that it lacks."""
        fits = self.main.g_node.fits
        for node, site in self.sites.items():
            for number in site.g_node.fits.keys() - fits.keys():
                fit = site.g_node.fits[number]
                packets = encode_fit(fit)
                nbytes, raw_nbytes = (sum(x.nbytes for x in each.values()) for each in (packets, fit))
                self.network.post_bytes("clusters", (node, HUB), nbytes, raw_nbytes)
                fits[number] = decode_fit(packets, net_shape(self.config, self.shape))

    # Reports

    def _list_rows(self) -> list[Row]:
        losses = {
            node: (float(site.d_node.d_loss), float(site.d_node.g_loss)) for node, site in self.sites.items()
        }
        return [self.network.make_row(node, losses.get(node)) for node in self.nodes]

    def _measure(self) -> dict[str, Any]:
        return {"virtual_s": self.network.virtual_s, **self.main.decision.metrics()}

    def _finish(self) -> FinishedGenerator:
        return FinishedGenerator(self.config, self.shape, self.main.g_node.pack())

    # Checkpoints

    @property
    def _folder(self) -> Path:
        return self.session.checkpoints / (self.row or "")

    @property
    def _first_round(self) -> int:
        return (self.row and find_switch_round(self.config)) or 0

    def _save(self) -> None:
        """Writes the file of each rank, as `gan.attach` would. That of node 0 is last, and has the rest."""
        step = self.rounds_done - self._first_round
        for rank, node in reversed(self.nodes.items()):
            usage = Usage()
            usage.seconds = self.output.seconds
            usage.counts = self.network.get_counts(rank)
            states = {name: target.state_dict() for name, target in _list_saved(node, usage).items()}
            if rank == HUB:
                states["simulation"] = {
                    "num_nodes": len(self.nodes),
                    "network": self.network.state_dict(),
                    "sharing": self.layout.sharing.state_dict(),
                    "losses": [[site.d_node.d_loss, site.d_node.g_loss] for site in self.sites.values()],
                }
            progress = Progress(step, states, self.has_halved_sectors)
            with self.session.stop.saving():
                save_rank(self._folder, rank, self.layout.recipe.layout, node.players, progress)
        self._saved_round = self.rounds_done

    def _resume(self) -> None:
        """It is exact if a simulation of the same nodes has saved them all in one round."""
        self.row = find_saved_row(self.session.checkpoints)
        saved = {rank: load_rank(self._folder, rank, node.players) for rank, node in self.nodes.items()}
        own = saved[HUB] or Progress(0, {})
        self.rounds_done = self._saved_round = self._first_round + own.step
        self.has_halved_sectors = own.has_halved_sectors
        state = own.objects.get("simulation", {})
        steps = {None if progress is None else progress.step for progress in saved.values()}
        is_exact = steps == {own.step} and state.get("num_nodes") == len(self.nodes)
        for rank, progress in saved.items():
            if progress is not None:
                self._load_objects(rank, progress.objects)
        if self.rounds_done and not is_exact:
            self._fill_gaps([rank for rank, progress in saved.items() if progress is None])
        self.layout = self._make_layout()
        if state:
            self.network.load_state_dict(state["network"])
        objects = {rank: progress.objects for rank, progress in saved.items() if progress is not None}
        residuals = {
            rank: states[RESIDUAL]["values"] for rank, states in objects.items() if RESIDUAL in states
        }
        if isinstance(self.layout.sharing, ModelMean):
            self.layout.sharing.load_state_dict({"residuals": residuals})
        if is_exact:
            self.layout.sharing.load_state_dict(state["sharing"])
            for site, losses in zip(self.sites.values(), state["losses"], strict=True):
                site.d_node.d_loss, site.d_node.g_loss = losses

    def _load_objects(self, rank: int, states: Mapping[str, Any]) -> None:
        node = self.nodes[rank]
        usage = Usage()
        for name, target in _list_saved(node, usage).items():
            if name in states:
                target.load_state_dict(states[name])
        for kind, count in usage.counts.items():
            self.network.exchange.counts.add(rank, kind, count)

    def _fill_gaps(self, new_ranks: list[int]) -> None:
        """New sites copy the first one. So does the hub's discriminator, from which changes are counted."""
        donor = self.sites[min(self.sites)]
        self.main.d_weights.copy_(donor.d_weights)
        for rank in new_ranks:
            self.nodes[rank].copy_from(donor)
