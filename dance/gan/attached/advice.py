"""Measurements that advise a user: the bytes of both layouts, the skew of the sites' data, equal seeds.

A site is a rank with data. In the data parallel layout the sites average whole GANs in rounds. In the model
parallel layout they send inputs to the generator at rank 0 (the G-Node), get samples, and return the
gradients at those samples (the feedback); they also exchange discriminators with their neighbours on a ring
(gossip). The coarsest codec of a kind of tensor is the one that it gets on a slow link.
"""

from __future__ import annotations

import warnings
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from statistics import median

import torch
from torch import Tensor, nn

from dance.gan import skew
from dance.gan.attached import tensors, trees
from dance.gan.attached.codecs import MODEL, Codecs
from dance.gan.attached.model_set import ModelSet
from dance.gan.attached.role import AVERAGE_EVERY, LOG, EpochAndStep
from dance.plan import plan

_MAX_SKEW = 0.3  # benchmarks.generators.skew finds up to 0.2 for equal data, from 0.8 for separate classes
_RING_NEIGHBOURS = 2
_COMPARED_STEPS = 10  # over which the traffic of the model parallel layout is measured


def log_layout_traffic(layout: str, nbytes: float, other_nbytes: float) -> None:
    """Logs the bytes per step of the layout in use, and of the other one with its codecs for slow links."""
    other_layout = "data-parallel" if layout == "model-parallel" else "model-parallel"
    LOG.warning(
        f"dance.gan: a site sends and receives {nbytes / 1e3:,.1f} kB per step in the {layout} layout with "
        f"its present codecs; layout={other_layout!r} would need about {other_nbytes / 1e3:,.1f} kB with "
        "its coarsest"
    )


def log_catch_up(points: Mapping[int, EpochAndStep]) -> None:
    """Logs that the ranks have resumed from different ``points``, and continue from the latest one."""
    listing = ", ".join(f"rank {rank} from epoch {points[rank].epoch}" for rank in sorted(points))
    epoch, step = max(points.values())
    LOG.warning(f"dance.gan: resumed {listing}; all continue with epoch {epoch}, at step {step}")


def hash_random_state() -> int:
    """Returns 24 bits that are equal at ranks whose torch would draw the same random numbers."""
    checksum = zlib.crc32(torch.get_rng_state().numpy().tobytes())
    return checksum >> 8  # the data parallel layout sends it in float32, where 32 bits would be rounded


def warn_about_equal_seeds(digests: Mapping[int, int]) -> None:
    """Warns if several sites have the same result of `hash_random_state`; ``digests`` is by site."""
    counts = Counter(digests.values())
    ranks = [str(site) for site in sorted(digests) if counts[digests[site]] > 1]
    if ranks:
        warnings.warn(
            f"attach: ranks {', '.join(ranks)} share a random seed, so torch.randn and dropout draw the "
            "same values there; call torch.manual_seed(seed + gan.rank) after attach, and give "
            "each site its own data",
            stacklevel=4,
        )


def estimate_averaging_nbytes(models: ModelSet, codecs: Codecs, num_peers: int) -> float:
    """Returns the bytes that a site of the data parallel layout would send and receive per step."""
    numel = sum(parameter.numel() for parameter in models.trained_parameters())
    world_size = num_peers + 1
    sent_per_round = plan("all_reduce", codecs.get_coarsest(MODEL), numel, world_size).bytes_sent
    return 2 * sent_per_round / AVERAGE_EVERY  # a rank receives as much as it sends


class TrafficComparison:
    """Logs once how a site's measured traffic in the model parallel layout compares to the other layout.

    ``estimate_nbytes`` returns the bytes per step of the data parallel layout for a number of peers.
    """

    def __init__(self, estimate_nbytes: Callable[[int], float]) -> None:
        self._estimate_nbytes = estimate_nbytes
        self._first_step: int | None = None
        self._first_nbytes = 0
        self._has_logged = False

    def record(self, step: int, total_nbytes: int, num_peers: int) -> None:
        """Takes the bytes that the site has sent and received up to ``step``, and logs after enough steps."""
        if self._has_logged:
            return
        if self._first_step is None:
            self._first_step = step
            self._first_nbytes = total_nbytes
        num_steps = step - self._first_step
        if num_steps >= _COMPARED_STEPS:
            nbytes_per_step = (total_nbytes - self._first_nbytes) / num_steps
            log_layout_traffic("model-parallel", nbytes_per_step, self._estimate_nbytes(num_peers))
            self._has_logged = True


class ModelParallelTrafficMeter:
    """Adds up in ``nbytes`` what the calls of a local generator would send if it were at a G-Node."""

    def __init__(self, generators: ModelSet, discriminators: ModelSet, codecs: Codecs) -> None:
        self.nbytes = 0
        self._generators = generators.modules
        self._codecs = codecs
        numel = sum(parameter.numel() for parameter in discriminators.trained_parameters())
        self._gossip_nbytes = self._compute_packet_nbytes("discriminator", numel)
        # A hook on the generator itself would be copied and pickled with it.
        self._hook = nn.modules.module.register_module_forward_hook(self._count_call)

    def close(self) -> None:
        """Stops counting."""
        self._hook.remove()

    def estimate_gossip_nbytes(self, num_sites: int) -> int:
        """Returns the bytes per step of a site's gossip: one packet to and one from each neighbour."""
        num_peers = max(0, num_sites - 1)
        num_neighbours = min(_RING_NEIGHBOURS, num_peers)
        return 2 * num_neighbours * self._gossip_nbytes

    def _count_call(self, module: nn.Module, args: object, output: object) -> None:
        """Adds the inputs, samples and feedback of a generator's call.

        It is the forward hook of all modules.
        """
        if module not in self._generators:
            return
        with suppress(ValueError):  # the arguments or results have a type that could not be sent
            inputs = trees.list_tensors(args)
            for tensor in inputs:
                self.nbytes += self._compute_packet_nbytes("input", tensor.numel())
            samples = trees.list_tensors(output)
            for sample in samples:
                kind = tensors.refine_kind(sample, "sample")  # "image" if it has that shape
                self.nbytes += self._compute_packet_nbytes(kind, sample.numel())
                if sample.requires_grad:
                    self.nbytes += self._compute_packet_nbytes("feedback", sample.numel())

    def _compute_packet_nbytes(self, kind: str, numel: int) -> int:
        return self._codecs.get_coarsest(kind).packet_nbytes(numel)


class SkewMeter:
    """Measures the skew: how much each site keeps pulling the networks in a direction of its own.

    In some early rounds each rank writes a sketch, a short random projection of its change of ``weights``,
    into its row of ``table``. The caller averages the table over the ranks between `write_sketch` and
    `measure`. A row starts with a marker of 1, whose mean tells by how much the averaging has divided the
    row.
    """

    WIDTH = 1 + skew.SIZE
    ROUNDS = range(5, 11)  # the first ones barely depend on the data

    def __init__(self, table: Tensor, rank: int, weights: Tensor) -> None:
        self.rounds = 0
        self.skew: float | None = None
        self._table = table
        self._rank = rank
        self._sketch_history: list[Tensor] = []
        self._sketcher: skew.Sketcher | None = skew.Sketcher(len(weights), seed=0, device=weights.device)

    def stop(self) -> None:
        """Ends the measurement without a result, because the first rounds of the run are over."""
        self.rounds = self.ROUNDS.stop

    def write_sketch(self, change: Tensor) -> None:
        """Fills this rank's row with the sketch of ``change`` and zeroes the others, in a measured round."""
        if self.rounds >= self.ROUNDS.stop:
            self._sketcher = None  # frees more memory than the weights take
        elif self.rounds in self.ROUNDS:
            if self._sketcher is None:  # an earlier checkpoint was loaded
                self._sketcher = skew.Sketcher(len(change), seed=0, device=change.device)
            self._table.zero_()
            self._table[self._rank, 0] = 1.0
            self._table[self._rank, 1:].copy_(self._sketcher(change))

    def measure(self, sites: Sequence[int]) -> float | None:
        """Reads the sketches of a round. Returns the skew once, when the measurement is complete."""
        is_measured_round = self.rounds in self.ROUNDS
        self.rounds += 1
        if not is_measured_round or len(sites) < 2:
            return None
        rows = self._table[list(sites)]
        markers = rows[:, :1]
        new_sketches = rows[:, 1:] / markers
        # Rounds with another number of sites cannot be compared with this one.
        self._sketch_history = [sketches for sketches in self._sketch_history if len(sketches) == len(sites)]
        self._sketch_history.append(new_sketches.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0))
        if self.rounds < self.ROUNDS.stop or len(self._sketch_history) < 2:
            return None
        # `skew.skew` measures how much of the sites' deviations from their mean recurs in the next round.
        self.skew = median(skew.skew(*round_pair) for round_pair in pairwise(self._sketch_history))
        return self.skew


def warn_about_skew(measured_skew: float, generators: ModelSet) -> None:
    """Warns and names remedies if the sites' data differ too much for their generators to be averaged."""
    if measured_skew <= _MAX_SKEW:
        return
    message = (
        f"attach: the sites' data differ (skew {measured_skew:.2f}; it is near 0 for equal data), so each "
        "site pulls the generator its own way, and their average may resemble none. If the generator takes "
        'only noise, draw it with gan.randn in place of torch.randn, best with layout="model-parallel"'
    )
    if generators.has_batch_norm():
        message += (
            ". If it takes labels, the generator's BatchNorm sees only those of one site; leave BatchNorm "
            "out, or use that layout"
        )
    warnings.warn(message, stacklevel=5)
