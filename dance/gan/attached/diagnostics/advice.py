"""Measurements that advise a user: the bytes of both layouts, and equal seeds."""

from __future__ import annotations

import secrets
import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

import torch
from torch import Tensor, nn

from dance.base.patching import PatchSet
from dance.gan.attached.base import trees
from dance.gan.attached.base.codecs import MODEL, Codecs
from dance.gan.attached.base.model_set import ModelSet
from dance.gan.attached.base.role import LOG, EpochAndStep
from dance.gan.attached.base.rules import AVERAGE_EVERY, MEAN_CODEC, Choice
from dance.gan.attached.coding.headers import refine_kind
from dance.gan.attached.diagnostics.module_hooks import GlobalForwardHook
from dance.plan import plan

_RING_NEIGHBOURS = 2
_COMPARED_STEPS = 10  # over which the traffic of the model parallel layout is measured
_MAX_NOISE_WIDTH = 1024
_PUBLIC_SEEDS = 100_000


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


def log_method_change(saved_method: Mapping[str, object], choice: Choice) -> None:
    """Logs if a run resumes under another method."""
    saved_name = saved_method["name"]
    if saved_name != choice.name:
        LOG.warning(f'dance.gan: the method changes from "{saved_name}" to "{choice.name}"')


def log_replicas(rank: int) -> None:
    LOG.warning(
        f"dance.gan: at rank {rank} BatchNorm sees only the batch of its GPU, because it is within "
        "nn.DataParallel; start a process for each GPU to let the rules for BatchNorm apply"
    )


def log_skipped_gossip(sites: list[int], step: int) -> None:
    LOG.warning(
        f"dance.gan: in step {step} only the sites {sites} have stepped their discriminators. AC-GAN skips "
        'the gossip of every such step; if that is frequent, pass method="auto"'
    )


def tell_seed() -> int:
    """Returns torch's seed if it is so small that anyone could guess it, and otherwise a random number."""
    seed = torch.initial_seed()
    if seed < _PUBLIC_SEEDS:
        return seed
    return _PUBLIC_SEEDS + secrets.randbits(23)  # the data parallel layout sends it in float32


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
        self._mean_nbytes = 2 * codecs.fixed_codecs.get("discriminator", MEAN_CODEC).packet_nbytes(numel)
        self._last_inputs: list[Tensor] = []
        self._patches = PatchSet()
        # A hook on the generator itself would be copied and pickled with it.
        GlobalForwardHook(self._patches, self._count_call)

    def close(self) -> None:
        """Stops counting."""
        self._patches.undo()

    def has_seen_conditions(self) -> bool:
        """Returns whether the last call had labels or images among its inputs, instead of only noise."""
        return not all(map(_may_be_noise, self._last_inputs))

    def estimate_sharing_nbytes(self, num_sites: int, *, uses_sectors: bool) -> int:
        """Returns the bytes per step for a site's discriminator: by a mean with sectors, else by gossip."""
        if uses_sectors:
            return self._mean_nbytes // AVERAGE_EVERY
        num_peers = max(0, num_sites - 1)
        num_neighbours = min(_RING_NEIGHBOURS, num_peers)
        return 2 * num_neighbours * self._gossip_nbytes

    def _count_call(self, module: nn.Module, args: object, kwargs: object, output: object) -> None:
        """Adds the inputs, samples and feedback of a generator's call.

        It is the forward hook of all modules.
        """
        if module not in self._generators:
            return
        with suppress(ValueError):  # the arguments or results have a type that could not be sent
            inputs = trees.list_tensors((args, kwargs))
            self._last_inputs = inputs
            for tensor in inputs:
                self.nbytes += self._compute_packet_nbytes("input", tensor.numel())
            samples = trees.list_tensors(output)
            for sample in samples:
                kind = refine_kind(sample, "sample")  # "image" if it has that shape
                self.nbytes += self._compute_packet_nbytes(kind, sample.numel())
                if sample.requires_grad:
                    self.nbytes += self._compute_packet_nbytes("feedback", sample.numel())

    def _compute_packet_nbytes(self, kind: str, numel: int) -> int:
        return self._codecs.get_coarsest(kind).packet_nbytes(numel)


def _may_be_noise(batch: Tensor) -> bool:
    """Returns whether the samples are short vectors, as in the shape (n, 100, 1, 1), without labels."""
    if batch.dim() == 0 or batch.numel() == 0 or batch.layout != torch.strided:
        return False
    is_vector = batch.shape[1:].numel() == max(batch.shape[1:], default=1) <= _MAX_NOISE_WIDTH
    has_binary_column = ((batch == 0) | (batch == 1)).all(0).any()
    return is_vector and batch.is_floating_point() and not has_binary_column
