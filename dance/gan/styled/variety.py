"""Finds the sites and classes whose samples are all alike. It needs no real image.

The *variety* of images is the part of their edges by which they differ: 0 for equal images, and 1 for
unrelated ones. Real cells and brains have over 0.8, sound samples over 0.7, and collapsed ones under 0.6.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from statistics import median

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.gan.styled.generator import Generator
from dance.gan.styled.runs import RunInfo

_MIN_VARIETY = 0.65
_MIN_CLASS_RATIO = 0.7  # of a class's variety to the median of its site
_SIDE = 16
_LEAST_NORM = 0.01  # fainter edges are rounding errors
_SAMPLES = 16  # of each site and class


@dataclass(frozen=True)
class Collapse:
    site: str
    class_names: Sequence[str]  # empty without labels


def measure_variety(images: Tensor) -> float:
    """Returns 0 for blank images, and for images with NaN."""
    thumbnails = F.adaptive_avg_pool2d(images, _SIDE)
    blurred = F.avg_pool2d(thumbnails, 3, 1, 1, count_include_pad=False)  # centred subjects all share this
    edges = F.normalize((thumbnails - blurred).flatten(1), eps=_LEAST_NORM)
    share = edges.var(0).sum()
    return float(share.nan_to_num(0, 0).sqrt())


def find_collapses(
    net: Generator,
    info: RunInfo,
    site_names: Collection[str],
    covered_sites: Collection[str] = (),
    class_names: Collection[str] = (),
    *,
    all_classes: bool = False,
) -> list[Collapse]:
    """Tests the own classes of these sites, or all classes; or only those among ``class_names``.

    The samples of ``covered_sites`` cover their real images, which may be alike themselves. There, only a
    class that falls far behind the others has collapsed.
    """
    collapses = []
    for number, site in enumerate(info.sites):
        names = info.class_names if all_classes else site.class_names
        names = [name for name in names if not class_names or name in class_names]
        if site.name not in site_names or (site.class_names and not names):
            continue
        labels = [info.class_names.index(name) for name in names] or [0]
        rows = (draw_row(net, number, torch.full((_SAMPLES,), label)) for label in labels)
        varieties = [measure_variety(row.clamp(-1, 1)) for row in rows]
        least = _MIN_VARIETY
        if site.name in covered_sites:
            least = min(least, _MIN_CLASS_RATIO * median(varieties))
        if min(varieties) < least:
            pairs = zip(names, varieties, strict=False)
            collapses.append(Collapse(site.name, [name for name, variety in pairs if variety < least]))
    return collapses


@torch.no_grad()
def draw_row(net: Generator, site: int, labels: Tensor) -> Tensor:
    """Returns an image of each label in the style of ``site``, always from the same noise."""
    noise = torch.randn(len(labels), net.noise_size, generator=torch.Generator().manual_seed(0))
    inputs = (noise, torch.full_like(labels, site), labels)
    images: Tensor = net(*(tensor.to(net.tints.device) for tensor in inputs))
    return images
