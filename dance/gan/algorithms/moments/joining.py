"""One generator of those that nodes made alone: each spends its epsilon by itself and sends the result."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from dance.gan.algorithms.moments.fit import root
from dance.gan.algorithms.moments.generator import Fitted
from dance.gan.algorithms.moments.hub import Hub
from dance.gan.algorithms.moments.node import Node
from dance.gan.algorithms.moments.noise import Draw, from_system
from dance.gan.algorithms.moments.stages import PrivacyParams
from dance.gan.algorithms.moments.sums import dct_basis
from dance.gan.nodes.parts import NodeData


def alone(
    data: NodeData, params: PrivacyParams, seed: int, draw: Draw = from_system
) -> tuple[Fitted, Tensor]:
    """Returns a node's own generator, and its noisy number of images of each class: 0 of those it lacks.

    The node is its own hub, which hears its noisy sums alone. Both results are (epsilon, delta)-private.
    """
    node, hub = Node(data, params, draw), Hub(params, None, seed)
    while True:
        hub.hear([node.next_sum()])
        if hub.fitted is not None:
            return hub.fitted, hub.counts
        node.hear(hub.answer())


def joined(nodes: Sequence[Fitted], counts: Sequence[Tensor], image_shape: tuple[int, ...]) -> Fitted:
    """Returns a generator with the parts of all, in the directions in which all their images differ most.

    counts: numbers of images by class, (c,), of each node, which say how often its parts are drawn.
    """
    size = max(node.centres.shape[2] for node in nodes)
    basis = dct_basis(image_shape, nodes[0].directions.shape[0])
    shares, means, factors = [], [], []
    for node, count in zip(nodes, counts, strict=True):
        turn = basis.T @ node.directions.double()  # from the node's directions to DCT coefficients
        shares.append(node.shares / node.shares.sum(1, keepdim=True) * count.unsqueeze(1))
        means.append(node.centres.double() @ turn.T + (node.rests.double() @ basis).unsqueeze(1))
        factors.append(turn @ node.factors.double())
    share, mean = torch.cat(shares, 1).double(), torch.cat(means, 1)
    weight = share / share.sum()
    away = mean - (mean * weight.unsqueeze(2)).sum((0, 1))
    spread = torch.einsum("ck,cki,ckj->ij", weight, away, away)
    parts = [node.centres.shape[1] for node in nodes]
    for own, factor in zip(torch.split(weight, parts, 1), factors, strict=True):
        spread += torch.einsum("ck,ckin,ckjn->ij", own, factor, factor)
    directions = torch.linalg.eigh(spread)[1][:, -size:]
    turned = [directions.T @ factor for factor in factors]
    class_mean = (mean * share.unsqueeze(2)).sum(1) / share.sum(1).clamp(min=1e-9).view(-1, 1)
    rests = class_mean - class_mean @ directions @ directions.T
    covariances = torch.cat([factor @ factor.mT for factor in turned], 1)
    return Fitted(
        shares=share,
        centres=mean @ directions,
        factors=torch.stack([torch.stack([root(each) for each in own]) for own in covariances]),
        directions=basis @ directions,
        rests=rests @ basis.T,
    )
