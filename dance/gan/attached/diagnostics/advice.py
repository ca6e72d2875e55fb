"""Lines of the log that several roles share, and the warning about equal seeds."""

from __future__ import annotations

import secrets
import warnings
from collections import Counter
from collections.abc import Mapping

import torch

from dance.gan.attached.base.role import LOG, EpochAndStep

_PUBLIC_SEEDS = 100_000


def log_catch_up(points: Mapping[int, EpochAndStep]) -> None:
    """Logs that the ranks have resumed from different ``points``, and continue from the latest one."""
    listing = ", ".join(f"rank {rank} from epoch {points[rank].epoch}" for rank in sorted(points))
    epoch, step = max(points.values())
    LOG.warning(f"dance.gan: resumed {listing}; all continue with epoch {epoch}, at step {step}")


def tell_seed() -> int:
    """Returns torch's seed if it is so small that anyone could guess it, and otherwise a random number."""
    seed = torch.initial_seed()
    if seed < _PUBLIC_SEEDS:
        return seed
    return _PUBLIC_SEEDS + secrets.randbits(23)  # "synchronous" sends it in float32


def warn_about_equal_seeds(seeds: Mapping[int, int]) -> None:
    """Warns if several sites have the same result of `tell_seed`; ``seeds`` is by site."""
    counts = Counter(seeds.values())
    ranks = [str(site) for site in sorted(seeds) if counts[seeds[site]] > 1]
    if ranks:
        warnings.warn(
            f"attach: ranks {', '.join(ranks)} share a random seed, so torch.randn and dropout may draw "
            "the same values there; call torch.manual_seed(seed + gan.rank) after attach, and give "
            "each site its own data",
            stacklevel=4,
        )
