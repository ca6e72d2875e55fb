"""A whole step of "lowrank" on the shapes of Llama 3.2 1B, to check the estimate of the manual."""

from __future__ import annotations

import statistics
import time
from bisect import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dance.errors import UnavailableError, needed_by

with needed_by(__name__):
    import torch

from dance.bench.low_rank import LowRankStep
from dance.ddp.low_rank import MAX_MESSAGES, list_message_ends
from dance.lowrank.budget import Budget

CODEC = "lowrank:bits=0.25"
TOKENS = 4096
_DIVISORS = (1, 2, 4, 8, 16)  # of the layers and the vocabulary, for a GPU that cannot hold the whole model
_NBYTES_PER_WEIGHT = 11  # a gradient, a residual, and the arrays of a message


@dataclass(frozen=True, kw_only=True)
class Llama:
    """The sizes of a Llama whose output layer is its embedding."""

    width: int = 2048
    key_width: int = 512
    hidden_width: int = 8192
    vocabulary: int = 128_256
    layers: int = 16

    def list_shapes(self, divisor: int = 1) -> list[torch.Size]:
        """Returns the shapes in the order of the forward pass, with 1 / ``divisor`` of layers and tokens."""
        width = self.width
        attention = [
            (width,),
            (width, width),
            (self.key_width, width),
            (self.key_width, width),
            (width, width),
        ]
        mlp = [(width,), (self.hidden_width, width), (self.hidden_width, width), (width, self.hidden_width)]
        shapes = [
            (self.vocabulary // divisor, width),
            *(attention + mlp) * (self.layers // divisor),
            (width,),
        ]
        return [torch.Size(shape) for shape in shapes]


LLAMA_1B = Llama()


@dataclass(frozen=True, kw_only=True)
class StepTimes:
    """The parts of one step at one rank, in seconds.

    Attributes:
        numel, packet_nbytes: The model's weights, and the bytes of their factors.
        divisor: The GPU held 1 / divisor of the model; all figures are scaled to the whole.
        compression_s: All arithmetic from the gradients to their packets, and back.
        host_s: The time in which the host has enqueued that.
        look_ahead_s: Its two passes over Adam's momentum.
        products_s: The matrix products of a forward and backward pass on `TOKENS` tokens, in float16.
    """

    numel: int
    packet_nbytes: int
    divisor: int
    compression_s: float
    host_s: float
    look_ahead_s: float
    products_s: float

    def describe(self) -> str:
        lines = [
            f"A step of {CODEC} on a Llama of {self.numel:,} weights; docs/other_models.md has our estimate:",
            f"  compression  {1e3 * self.compression_s:8.1f} ms, for {self.packet_nbytes / 1e6:.1f} MB; "
            f"the host enqueues it in {1e3 * self.host_s:.1f} ms",
            f"  look-ahead   {1e3 * self.look_ahead_s:8.1f} ms",
            f"  training     {1e3 * self.products_s:8.1f} ms for the matrix products of {TOKENS:,} tokens",
        ]
        if self.divisor > 1:
            lines.append(
                f"The free memory held 1/{self.divisor} of the model; the figures are scaled to all of it."
            )
        return "\n".join(lines)


def measure_step(model: Llama, repetitions: int) -> StepTimes:
    """Times the largest part of ``model`` that fits the current GPU; UnavailableError if none does."""
    for divisor in _DIVISORS:
        torch.cuda.empty_cache()
        free_nbytes, _ = torch.cuda.mem_get_info()
        needed_nbytes = _NBYTES_PER_WEIGHT * Budget(model.list_shapes(divisor)).numel
        if needed_nbytes > free_nbytes:
            continue
        try:
            return _measure_part(model, divisor, repetitions)
        except torch.OutOfMemoryError:
            continue
    raise UnavailableError(
        f"bench: 1/{divisor} of the Llama needs {needed_nbytes / 2**30:.1f} GiB or more, and the GPU has "
        f"{free_nbytes / 2**30:.1f} free; end other programs on it"
    )


def _measure_part(model: Llama, divisor: int, repetitions: int) -> StepTimes:
    shapes = model.list_shapes(divisor)
    budget = Budget(shapes)
    messages = _divide_into_messages(shapes[::-1], budget)
    sizes = [sum(shape.numel() for shape in message) for message in messages]
    values = torch.randn(max(sizes), device="cuda")
    steps = [
        LowRankStep(CODEC, values[:size], part, budget) for size, part in zip(sizes, messages, strict=True)
    ]
    compression_s, host_s = _time(lambda: [step.run() for step in steps], repetitions)
    packet_nbytes = sum(step.packet_nbytes for step in steps)
    steps.clear()

    momenta = [values[:size].clone() for size in sizes]
    grads = [values[:size] for size in sizes]
    mix_s, _ = _time(lambda: torch._foreach_lerp_(momenta, grads, 0.5), repetitions)
    momenta.clear()

    matrices = [shape for shape in shapes if len(shape) == 2]
    products_s = sum(matrices.count(shape) * _time_products(shape, repetitions) for shape in set(matrices))
    return StepTimes(
        numel=Budget(model.list_shapes()).numel,
        packet_nbytes=divisor * packet_nbytes,
        divisor=divisor,
        compression_s=divisor * compression_s,
        host_s=divisor * host_s,
        look_ahead_s=divisor * 2 * mix_s,
        products_s=divisor * products_s,
    )


def _divide_into_messages(shapes: Sequence[torch.Size], budget: Budget) -> list[list[torch.Size]]:
    """Divides the gradients as the hook does within one site."""
    ends = list_message_ends(budget, MAX_MESSAGES)
    messages: dict[int, list[torch.Size]] = {}
    numel = 0
    for shape in shapes:
        messages.setdefault(bisect(ends, numel), []).append(shape)
        numel += shape.numel()
    return list(messages.values())


def _time_products(shape: torch.Size, repetitions: int) -> float:
    """Returns the seconds of a linear layer's forward pass and of its two gradients."""
    weight = torch.randn(shape, dtype=torch.float16, device="cuda")
    inputs = torch.randn(TOKENS, shape[1], dtype=torch.float16, device="cuda")

    def multiply() -> object:
        outputs = inputs @ weight.T
        return outputs @ weight, outputs.T @ inputs

    seconds, _ = _time(multiply, repetitions)
    return seconds


def _time(work: Callable[[], object], repetitions: int) -> tuple[float, float]:
    """Returns the median seconds until the GPU is done with ``work``, and until the host is."""
    work()
    totals_s = []
    hosts_s = []
    for _ in range(repetitions):
        torch.cuda.synchronize()
        start_s = time.perf_counter()
        work()
        hosts_s.append(time.perf_counter() - start_s)
        torch.cuda.synchronize()
        totals_s.append(time.perf_counter() - start_s)
    return statistics.median(totals_s), statistics.median(hosts_s)
