"""Sectors of the standard normal distribution: each site draws its noise from its own.

A site then asks only its part of the generator's samples to look like its data. The sectors are disjoint, and
their probabilities are the sites' shares, so the finished generator is sampled with `torch.randn`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, TypedDict

import torch
from torch import Tensor

from dance.codecs.packet import derive_seed
from dance.distributed.devices.pcie import upload_tensor
from dance.gan.noise.geometry import move_into_halves, move_towards_direction
from dance.gan.noise.labels import LabelCounts
from dance.gan.noise.shapes import NoiseShapes

_SEED_LIMIT = 1 << 62


class SectorState(TypedDict):
    """The saved attributes of `Sectors`."""

    weights: dict[int, float]
    is_used: bool
    is_halved: bool
    without: list[str]
    unlike_sites: list[int]
    labels: dict[str, Any]


class Sectors:
    """The division of the noise among the sites, as one rank knows it."""

    without: frozenset[str] = frozenset()
    """The rules that a resumed run has never had. They stay off, as if the script had named them."""

    def __init__(
        self, rank: int = 0, weights: Mapping[int, float] | None = None, *, is_halved: bool = False
    ) -> None:
        self.rank = rank
        self.weights = {} if weights is None else dict(weights)
        """The weight of each site. A site that is lost keeps its entry, so that no sector moves."""
        self.labels = LabelCounts(calls=0, rows=0, counts={})
        self.unlike_sites: list[int] = []
        """The sites whose labels differ from this one's. The others divide the whole noise without them."""
        self.is_used = False
        """Whether this rank has drawn from a sector, or knows that a site has."""
        self.is_halved = is_halved
        """Whether the sectors are halves, on which the weights depend; discriminators are then not shared."""
        self.shapes = NoiseShapes()

    def set_weights(self, weights: Mapping[int, float]) -> None:
        """Adds or updates the weights of sites. Ranks of weight 0 have no data, and get no sector."""
        for site, weight in weights.items():
            if weight > 0:
                self.weights[site] = weight

    def randn(self, *size: int | Sequence[int], **options: Any) -> Tensor:
        """Returns noise like `torch.randn`, but with every sample of the batch in this rank's sector.

        A rank without a sector, or the only site, gets plain noise. Otherwise the result of `torch.randn`
        only supplies the shape, dtype and device, and its values are drawn again in float64 on the CPU.
        """
        noise: Tensor = torch.randn(*size, **options)  # type: ignore[arg-type]
        if self.rank not in self.weights or len(self.weights) == 1 or noise.numel() == 0:
            return noise
        if noise.is_complex():
            raise ValueError(
                f"attach: gan.randn draws real noise, got dtype {noise.dtype}; add a last dimension of 2, "
                "and call torch.view_as_complex"
            )
        self.is_used = True
        num_samples = self.shapes.count_samples(noise.shape)
        generator = self._make_generator(options.get("generator"))
        rows = torch.randn(noise.numel(), generator=generator, dtype=torch.float64, device="cpu")
        move = move_into_halves if self.is_halved else move_towards_direction
        weights = {site: weight for site, weight in self.weights.items() if site not in self.unlike_sites}
        if len(weights) > 1:
            move(rows.view(num_samples, -1), self.rank, weights)
        host_noise = rows.view(noise.shape).to(noise.dtype)
        noise.detach().copy_(upload_tensor(host_noise, noise.device))
        return noise

    def _make_generator(self, source: torch.Generator | None) -> torch.Generator:
        """Returns a generator that follows the script's seed, and differs between ranks with equal seeds."""
        device = "cpu" if source is None else source.device
        seed = int(torch.randint(_SEED_LIMIT, (), generator=source, device=device))
        rank_seed = derive_seed(seed, step=0, sender=self.rank, key="noise", phase="sector")
        return torch.Generator("cpu").manual_seed(rank_seed)

    def state_dict(self) -> SectorState:
        return {
            "weights": dict(self.weights),
            "is_used": self.is_used,
            "is_halved": self.is_halved,
            "without": sorted(self.without),
            "unlike_sites": list(self.unlike_sites),
            "labels": asdict(self.labels),
        }

    def load_state_dict(self, state: SectorState) -> None:
        """Loads a state. Weights that are already known from the current run take precedence."""
        self.weights = state["weights"] | self.weights
        self.load_usage(state)

    def load_usage(self, state: SectorState) -> None:
        """Loads how the run draws its noise, but not its sites."""
        self.is_used = state["is_used"]
        self.is_halved = state["is_halved"]
        self.without = frozenset(state["without"])
        self.unlike_sites = list(state["unlike_sites"])
        self.labels = LabelCounts(**state["labels"])
