"""Builds the input of the benchmarks `lacking`, `teaching` and `collapses`, from public collections.

    python -m benchmarks.fitting.inputs cells     # writes cells.npz
    python -m benchmarks.fitting.inputs digits

It needs git, and keeps its downloads in --cache. `benchmarks/README.md` names the collections' authors.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
import tyro
from torch import Tensor

import dance
from benchmarks.findings import say
from benchmarks.fitting import white_cells
from benchmarks.fitting.clones import Clone
from dance.gan.styled.students import Examples, to_bytes

_DIGITS = (3, 4, 5, 8, 9)  # these are confused most often
_DIGIT_SIDE = 32
_DIGIT_IMAGES = 150  # of a class at a site


def _parse_table(text: str, num_columns: int) -> Tensor:
    return torch.from_numpy(np.loadtxt(text.splitlines(), usecols=range(num_columns)))


def _read_digit_sites(cache: Path) -> Iterator[tuple[Examples, Tensor]]:
    """Yields MNIST, USPS, Semeion, the optical digits, and as the unseen site MNIST's test set."""
    mnist, optical = dance.data.load("mnist"), dance.data.load("digits")
    usps = Clone("acremisini/hadoop_knn", "cce19f0c6b9769f7a229d1432d6592819931a735", cache)
    usps_rows = _parse_table(usps.read("zip.test").decode(), 257)
    semeion = Clone("claytonkb/basic_nn", "ece06403dabc4d5458fb1a017ba75aef5cd0ae02", cache)
    semeion_rows = _parse_table(semeion.read("semeion.data").decode(), 266)
    for images, digits in (
        (mnist.images, mnist.labels),
        (usps_rows[:, 1:].view(-1, 1, 16, 16), usps_rows[:, 0]),
        (2 * semeion_rows[:, :256].view(-1, 1, 16, 16) - 1, semeion_rows[:, 256:].argmax(1)),
        (optical.images, optical.labels),
        (mnist.test_images, mnist.test_labels),
    ):
        assert digits is not None
        parts = [images[digits == digit][:_DIGIT_IMAGES] for digit in _DIGITS]
        labels = torch.cat([torch.full((len(part),), label) for label, part in enumerate(parts)])
        enlarged = F.interpolate(torch.cat(parts), _DIGIT_SIDE, mode="bilinear")
        yield Examples(to_bytes(enlarged), labels), torch.arange(len(labels))


def main(name: Literal["cells", "digits"], /, cache: Path = Path("runs/sources")) -> None:
    rng = torch.Generator().manual_seed(0)
    rows = []
    sites = white_cells.read_sites(cache) if name == "cells" else _read_digit_sites(cache)
    for site, (examples, subjects) in enumerate(sites):
        say(f"site {site}: {examples.targets.bincount().tolist()} images by class")
        numbers = subjects.unique()
        test_numbers = numbers[torch.randperm(len(numbers), generator=rng)[: len(numbers) // 3]]
        is_test = torch.isin(subjects, test_numbers)
        rows.append((examples.images, examples.targets, torch.full_like(subjects, site), is_test))
    images, targets, site_numbers, is_test = (torch.cat(parts).numpy() for parts in zip(*rows, strict=True))
    np.savez(f"{name}.npz", images=images, targets=targets, site=site_numbers, is_test=is_test)
    say(f"wrote {name}.npz")


if __name__ == "__main__":
    tyro.cli(main, description=__doc__)
