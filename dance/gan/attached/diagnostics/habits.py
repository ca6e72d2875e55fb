"""Refusals and warnings of several roles: steps outside of the loop, endless loops and equal seeds."""

from __future__ import annotations

import secrets
import time
import warnings
from collections import Counter
from collections.abc import Mapping
from typing import NoReturn

import torch

from dance.gan.attached.base.role import GIVE_MAIN_DATA, LOG, EpochAndStep

# After the sites have stopped early, a rank without data passes through its remaining epochs, and then saves.
# Its loop counts as endless only beyond both of these limits.
_MAX_IDLE_EPOCHS = 1000
_MAX_IDLE_S = 10.0
_PUBLIC_SEEDS = 100_000


class IdleEpochs:
    """Ends the loop of a rank that waits for a counter of steps which no longer advances."""

    def __init__(self) -> None:
        self._step = -1
        self._num_idle_epochs = 0
        self._idle_since_s = 0.0

    def check(self, step: int) -> None:
        """Counts an epoch that begins at ``step``.

        Raises RuntimeError if the step has long stayed the same.
        """
        if step != self._step:
            self._step = step
            self._num_idle_epochs = 0
            self._idle_since_s = time.monotonic()
        self._num_idle_epochs += 1
        if self._num_idle_epochs > _MAX_IDLE_EPOCHS and time.monotonic() - self._idle_since_s >= _MAX_IDLE_S:
            raise RuntimeError(
                f"attach: the scripts of its peers have ended after {step} steps, but this rank keeps "
                "calling gan.batches. A rank without data never runs the body of that loop, so a counter "
                f"there does not advance; count with gan.step, or {GIVE_MAIN_DATA}"
            )


def refuse_step_outside(note: str = "") -> NoReturn:
    raise ValueError(
        "attach: an optimizer steps outside of a loop over gan.batches or gan.samples, and so would train on "
        "this rank's data alone. Write `for batch in gan.batches(loader)`, and read no batches in advance; "
        "under Lightning return that from train_dataloader. To train one rank alone, do so before attach or "
        f"after gan.close(){note}"
    )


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
