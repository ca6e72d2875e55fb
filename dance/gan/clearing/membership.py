"""Whether a reader of the samples could tell a site's training patients from its others.

Each real image gets its distance to the nearest sample, relative to that to the next ones. The AUC is the
chance that this is smaller for a training image than for a held-out one of the same class.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean, variance

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.data.common.reading import thin_out
from dance.gan.clearing.details import extract_details, match_details
from dance.gan.clearing.real_images import RealImages
from dance.gan.clearing.verdict import Auc, Membership
from dance.gan.clearing.views import extract_features, read_batches
from dance.gan.common.pretrained import FrozenResNet
from dance.gan.common.rows import join_rows
from dance.gan.scores.copies import list_turns

_MAX_MEMBERS = 1000
_MAX_OUTSIDERS = 500
_MIN_PATIENTS = 5
_MIN_SAMPLES = 10
_NEIGHBOURS = 10
_CHUNK_ROWS = 50
_ERRORS = 2.58  # on each side of an interval of 99 %


def measure_membership(
    real: RealImages, resnet: FrozenResNet, sample_details: Tensor, sample_features: Tensor
) -> Membership:
    members, outsiders = _choose_rows(real)
    counts = [len({real.patients[row] for row in rows}) for rows in (members, outsiders)]
    if min(counts) < _MIN_PATIENTS or len(sample_details) < _MIN_SAMPLES:
        return Membership(real.unit, counts[0], counts[1], None, None)
    rows = [*members, *outsiders]
    details, features = join_rows(
        (extract_details(images), torch.stack([extract_features(resnet, x) for x in list_turns(images)], 1))
        for images in read_batches(lambda row: real.dataset[row][0], rows, "features of real images")
    )
    in_pixels = match_details(details, sample_details, "testing membership").isolation
    in_features = _isolate_features(features, sample_features)
    classes = [real.images[row].class_name for row in rows]
    patients = [real.patients[row] for row in rows]
    aucs = [estimate_auc(-x, len(members), classes, patients) for x in (in_pixels, in_features)]
    return Membership(real.unit, counts[0], counts[1], *aucs)


def _choose_rows(real: RealImages) -> tuple[list[int], list[int]]:
    """Returns members and outsiders, of the classes that have both."""
    parts = [thin_out(real.members, _MAX_MEMBERS), thin_out(real.outsiders, _MAX_OUTSIDERS)]
    classes = set.intersection(*({real.images[row].class_name for row in rows} for rows in parts))
    members, outsiders = ([row for row in rows if real.images[row].class_name in classes] for rows in parts)
    return members, outsiders


def _isolate_features(real: Tensor, samples: Tensor) -> Tensor:
    """``real`` is (n, turns, d). Each set is centred by itself, which takes away what all samples share."""
    keys = F.normalize(samples - samples.mean(0))
    ratios = []
    for chunk in torch.split(F.normalize(real - real.mean((0, 1)), dim=2), _CHUNK_ROWS):
        distances = 1 - (chunk @ keys.T).amax(1).topk(_NEIGHBOURS).values
        ratios.append(distances[:, 0] / distances[:, 1:].mean(1).clamp(min=1e-6))
    return torch.cat(ratios)


def estimate_auc(scores: Tensor, num_members: int, classes: Sequence[str], patients: Sequence[str]) -> Auc:
    """The members come first, and should score higher. Each outside patient counts equally.

    The interval is DeLong's, with a patient's images as one observation. A further win and loss on each side
    keep a few patients from seeming certain.
    """
    numbers = {name: number for number, name in enumerate(set(classes))}
    labels = torch.tensor([numbers[name] for name in classes])
    are_alike = labels[:num_members, None] == labels[num_members:]
    wins = are_alike * ((scores[:num_members, None] - scores[num_members:]).sign() + 1) / 2
    member_shares = _average_by_patient(wins.sum(1) / are_alike.sum(1), patients[:num_members])
    outsider_shares = _average_by_patient(wins.sum(0) / are_alike.sum(0), patients[num_members:])
    variances = [variance([*shares, 0.0, 1.0]) / len(shares) for shares in (member_shares, outsider_shares)]
    value = fmean(outsider_shares)
    radius = _ERRORS * math.sqrt(sum(variances))
    return Auc(round(value, 3), round(max(value - radius, 0), 3), round(min(value + radius, 1), 3))


def _average_by_patient(shares: Tensor, patients: Sequence[str]) -> list[float]:
    groups = defaultdict(list)
    for share, patient in zip(shares.tolist(), patients, strict=True):
        groups[patient].append(share)
    return [fmean(group) for group in groups.values()]
