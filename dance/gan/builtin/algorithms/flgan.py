"""FL-GAN: every worker trains a whole GAN on its own images; every E epochs a server averages them (FedAvg).

MD-GAN's baseline in Hardy et al. 2019. The average is weighted by the workers' numbers of images and goes
back to all; the states of the optimizers stay at the workers. The server's generator is evaluated. Settings:
    weights         "images", or "fegan": exp(share of the images * KL(own labels || all labels)), as in the
                    authors' code of FeGAN (Guerraoui et al. 2020). Only then do workers send the server their
                    numbers of images per class, once, before the first round
    deltas          models travel as in AC-GAN's data-parallel phase: as differences to the last average, with
                    error feedback both ways, which tolerate coarse codecs (acgan/average.py)

``period`` counts the rounds between two averages.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from dance.distributed.exchange import Exchange
from dance.gan.builtin.algorithms.acgan.average import ModelAverage
from dance.gan.builtin.algorithms.base import epoch_rounds
from dance.gan.builtin.algorithms.whole_gans import WholeGans
from dance.gan.builtin.config import HUB, RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.builtin.models.build import build_discriminator_net


class Flgan(WholeGans):
    """The server is node 0, worker n is node 1 + n."""

    period: int

    def __init__(self, config: RunConfig, exchange: Exchange, parts: Sequence[NodeData]) -> None:
        settings = config.flgan
        super().__init__(config, exchange, parts, settings.epochs * epoch_rounds(config, parts))
        workers = self.network.all_d_ids
        num_images = sum(map(len, parts))
        # The weight of each worker in the average.
        self.shares = {node: len(part) / num_images for node, part in zip(workers, parts, strict=True)}
        # With weights "fegan": how many images of each class the workers of this process hold.
        self.histograms: dict[int, Tensor] = {}
        self.num_classes = 0
        if settings.weights == "fegan":
            self._count_classes(parts)
        self._warn_if_untrained(self.period)

        w = next(iter(self.generators.values())).net.theta  # all generators start equal
        theta = build_discriminator_net(config, self.shape).theta
        if settings.deltas:
            self.average = ModelAverage(
                self.network, w, theta, kind="delta", reply_kind="step", every=self.period
            )
            self.averages["deltas"] = self.average
        else:
            self.average = ModelAverage(
                self.network, w, theta, kind="model", reply_kind="average", deltas=False, every=self.period
            )

    def _count_classes(self, parts: Sequence[NodeData]) -> None:
        """Sets `num_classes`, and the `histograms` of this process's workers."""
        worker_labels = [part.labels for part in parts if part.labels is not None]
        self.num_classes = 1 + max(int(labels.max()) for labels in worker_labels)
        for node, labels in zip(self.network.all_d_ids, worker_labels, strict=True):
            if node in self.discriminators:
                self.histograms[node] = torch.bincount(labels.long(), minlength=self.num_classes).float()

    def round(self, round_index: int) -> None:
        if round_index == 0 and self.num_classes:
            self._send_histograms()
        super().round(round_index)

    def exchange(self, round_index: int) -> None:
        total_share = sum(self.shares[node] for node in self.network.d_ids)
        weights = {node: self.shares[node] / total_share for node in self.network.d_ids}
        self.average.exchange(self.generators, self.discriminators, round_index, weights=weights)
        self._set_server_generators(self.average.w, self.period)

    def communicates(self, round_index: int) -> bool:
        sends_histograms = round_index == 0 and self.num_classes > 0
        return sends_histograms or super().communicates(round_index)

    def admit(self, nodes: Collection[int]) -> None:
        super().admit(nodes)
        if self.config.flgan.deltas:
            self.average.copy_to_workers(self.generators, self.discriminators, nodes)

    def _send_histograms(self) -> None:
        """Sends the server the workers' numbers of images per class, which determine their weights."""
        histograms = self.network.to_hub("histogram", self.histograms, (self.num_classes,))
        if histograms:  # only at the server
            weights = fegan_weights(torch.stack(list(histograms.values())))
            self.shares |= dict(zip(self.network.d_ids, weights.tolist(), strict=True))

    def state(self, node: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().state(node)
        if node == HUB:
            tensors["weights"] = torch.tensor(list(self.shares.values()), dtype=torch.float64)
        return tensors, meta

    def restore(self, node: int, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        super().restore(node, tensors, meta)
        if node == HUB:
            self.shares = dict(zip(self.network.all_d_ids, tensors["weights"].tolist(), strict=True))


def fegan_weights(histograms: Tensor) -> Tensor:
    """Returns exp(share of the images * KL(own labels || all labels)) for each row of counts, normalized.

    histograms: (nodes, classes); returns float64.
    """
    counts = histograms.double()
    node_probs = counts / counts.sum(1, keepdim=True)
    global_probs = counts.sum(0) / counts.sum()
    divergence = torch.where(node_probs > 0, node_probs * (node_probs / global_probs).log(), 0.0).sum(1)
    return torch.softmax(counts.sum(1) / counts.sum() * divergence, 0)
