"""How the scores of `gan.evaluate` respond when real cells, some of them spoiled, stand in for a generator.

Each of three laboratories has a third of its cells for training, a third held out, and a third as the twin.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional

import dance
from benchmarks.findings import RESULTS, describe_machine
from benchmarks.markdown import table, write_page
from dance.data.sets.cells import SITES

_COUNT = 100


class Replay(nn.Module):
    def __init__(self, images: Tensor) -> None:
        super().__init__()
        self._images = images

    def forward(self, rows: Tensor) -> Tensor:
        return self._images[rows % len(self._images)]


def _load_thirds(site: str) -> list[Tensor]:
    images = dance.data.load(dance.data.fetch("cells") / site, dance.data.Fit(size=64)).images
    return [third[:_COUNT] for third in images[torch.randperm(len(images))].chunk(3)]


def main() -> None:
    torch.manual_seed(0)
    networks = [nn.Linear(1, 1), nn.Linear(1, 1)]
    gan = dance.gan.attach(*networks, *(torch.optim.SGD(each.parameters()) for each in networks))
    thirds = [_load_thirds(site) for site in SITES]
    results: dict[str, dict[int, dance.gan.SiteScores]] = {}
    for site, (train, held_out, twin) in enumerate(thirds):
        stand_ins = {
            "the twin": twin,
            "ten of its images, repeated": twin[:10],
            "blurred over 3 pixels": functional.avg_pool2d(twin, 3, 1, 1, count_include_pad=False),
            "red and blue swapped": twin.flip(1),
            "without the last site": thirds[0][2] if site == len(SITES) - 1 else twin,
            "training images, mirrored and noisy": train.flip(3) + 0.05 * torch.randn_like(train),
        }
        for name, images in stand_ins.items():
            scores = gan.evaluate(
                held_out,
                lambda _: torch.arange(_COUNT),
                generator=Replay(images),
                train=train,
                count=len(twin),
            )
            results.setdefault(name, {})[site] = scores.sites[0]
    gan.close()
    rows = []
    for name, sites in results.items():
        mean = dance.gan.Scores(0, sites).mean
        assert mean is not None
        rows.append([name, *mean.format_cells().values(), f"{max(row.kid for row in sites.values()):.3f}"])
    columns = ["samples", "KID", "coverage", "colour", "copies", "worst site's KID"]
    origin = f"`python -m benchmarks.generators.site_scores` on {describe_machine()}."
    meaning = "Figures are the means of the sites, with standard errors."
    parts = [str(__doc__).strip(), f"{origin} {meaning}", table(columns, rows, left=1)]
    write_page(RESULTS / "site_scores.md", "The sites' scores of spoiled images", *parts)


if __name__ == "__main__":
    main()
