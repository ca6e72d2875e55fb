"""Estimates how fast two GPUs train a Llama of 1.24 billion weights with "lowrank", relative to one GPU.

    python -m benchmarks.gpu_counts.speedup

It combines the counts of `benchmarks.gpu_counts.llama` with the assumed speeds of an A100. Nothing is timed;
`dance bench --device cuda --llama` times the same parts on a real GPU. Each GPU takes the same tokens per
step as the lone one, in micro-batches of 4,096, and only the last backward pass hides communication.
Late directions travel during the whole next step, and have a price in steps.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mean

from benchmarks.gpu_counts.dry_run import Tally
from benchmarks.gpu_counts.llama import LATE_CODEC, NUMEL, count_steps
from dance.base.tcp.meter import DISTANT_ROUND_TRIP_S
from dance.bench.llama import LLAMA_1B, TOKENS
from dance.lowrank.wait_choice import WORTH

_MEMORY_BYTES_PER_S = 1.3e12
_TRAINING_FLOPS_PER_S = 150e12  # in 16 bits
_FLOAT32_FLOPS_PER_S = 15e12  # of compression, without TF32
_MULTIPROCESSORS = 108
_TILE_PASS_S = 80e-6  # of one thread block
_LAUNCH_S = 3e-6
_PAYLOAD_SHARE = 0.94  # of a link's rate
_MICRO_BATCH_S = 6 * NUMEL * TOKENS / _TRAINING_FLOPS_PER_S
_ADAM_S = 28 * NUMEL / _MEMORY_BYTES_PER_S
_PROJECTION_SHARE = 1 / 3  # of the arithmetic, which precedes the all-reduce
_MICRO_BATCHES = (1, 4, 16, 64)
_COMPRESSED_WORTH = 1 / 1.21  # of a step at the floor, in steps of DDP (`benchmarks.trainer_quality`)


@dataclass(frozen=True)
class _Link:
    mbit_per_s: int
    round_trip_s: float


_LINKS = (_Link(100, 0.05), _Link(300, 0.02), _Link(1000, 0.02), _Link(1000, 0.0002), _Link(10_000, 0.0002))


def _estimate_compression_s(step: Tally) -> float:
    """Adds up traffic and arithmetic, as if they never overlapped."""
    num_waves = sum(math.ceil(blocks / _MULTIPROCESSORS) for blocks in step.tile_launches)
    streaming_s = step.traffic_nbytes / _MEMORY_BYTES_PER_S + step.flops / _FLOAT32_FLOPS_PER_S
    return streaming_s + num_waves * _TILE_PASS_S + step.launches * _LAUNCH_S


def _estimate_overhead_s(step: Tally, link: _Link) -> float:
    """Returns what a second GPU adds to a step. Each GPU, and the link, does one thing at a time."""
    backward_s = 2 / 3 * _MICRO_BATCH_S
    compression_s = _estimate_compression_s(step)
    # The output layer's products come first, although its gradient is complete only with the embedding's.
    done_numel = LLAMA_1B.vocabulary * LLAMA_1B.width
    arithmetic_s = 0.0
    link_s = 0.0
    expansion_s = 0.0
    for numel, num_bytes in zip(step.message_numels, step.collective_nbytes, strict=True):
        done_numel = min(NUMEL, done_numel + numel)
        arithmetic_s += _PROJECTION_SHARE * compression_s * numel / NUMEL
        ready_s = backward_s * done_numel / NUMEL + arithmetic_s
        wire_s = 8 * num_bytes / (1e6 * link.mbit_per_s * _PAYLOAD_SHARE)
        link_s = max(link_s, ready_s) + link.round_trip_s / 2 + wire_s
        arithmetic_s += expansion_s  # of the message before, while this one travels
        expansion_s = (1 - _PROJECTION_SHARE) * compression_s * numel / NUMEL
    end_s = max(link_s, backward_s + arithmetic_s) + expansion_s
    return end_s - backward_s + step.look_ahead_nbytes / _MEMORY_BYTES_PER_S


def _estimate_step_s(step: Tally, link: _Link, lone_s: float) -> float:
    """Returns the time of a step at two GPUs. Collectives beyond its messages carry late directions."""
    num_messages = len(step.message_numels)
    prompt_step = replace(step, collective_nbytes=step.collective_nbytes[:num_messages])
    step_s = lone_s + _estimate_overhead_s(prompt_step, link)
    if len(step.collective_nbytes) == num_messages:
        return step_s
    wire_s = 8 * sum(step.collective_nbytes) / (1e6 * link.mbit_per_s * _PAYLOAD_SHARE)
    return max(step_s, wire_s + len(step.collective_nbytes) * link.round_trip_s / 2)


def _format_speed(
    prompt_steps: Sequence[Tally], late_steps: Sequence[Tally], link: _Link, lone_s: float
) -> str:
    """Returns the progress per second relative to one GPU, with the better of both ways."""
    prompt_speed, late_speed = (
        2 * _COMPRESSED_WORTH * lone_s / mean(_estimate_step_s(step, link, lone_s) for step in steps)
        for steps in (prompt_steps, late_steps)
    )
    late_speed *= WORTH[1]
    return (
        f"{late_speed:.2f} late ({prompt_speed:.2f})" if late_speed > prompt_speed else f"{prompt_speed:.2f}"
    )


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    steps = {is_distant: count_steps(is_distant=is_distant).steps for is_distant in (False, True)}
    late_steps = {
        is_distant: count_steps(is_distant=is_distant, codec=LATE_CODEC).steps for is_distant in steps
    }
    step = steps[False][0]
    late_step = late_steps[False][0]
    print(
        f"An estimate from counts, for A100s: compression {1e3 * _estimate_compression_s(step):.0f} ms, "
        f"or {1e3 * _estimate_compression_s(late_step):.0f} ms with late directions, "
        f"look-ahead {1e3 * step.look_ahead_nbytes / _MEMORY_BYTES_PER_S:.0f} ms, "
        f"{TOKENS:,} tokens {1e3 * _MICRO_BATCH_S:.0f} ms, AdamW {1e3 * _ADAM_S:.0f} ms. "
        f"With late directions: {late_step.launches:,} launches, "
        f"{late_step.peak_nbytes / NUMEL:.2f} bytes per weight.\n"
    )
    headings = " | ".join(f"{count * TOKENS:,} tokens" for count in _MICRO_BATCHES)
    print(f"| link, round trip | {headings} |")
    print("|---|" + "--:|" * len(_MICRO_BATCHES))
    lone_steps_s = [count * _MICRO_BATCH_S + _ADAM_S for count in _MICRO_BATCHES]
    for link in _LINKS:
        is_distant = link.round_trip_s >= DISTANT_ROUND_TRIP_S
        speeds = [
            _format_speed(steps[is_distant], late_steps[is_distant], link, lone_s) for lone_s in lone_steps_s
        ]
        print(f"| {link.mbit_per_s:,} Mbit/s, {1e3 * link.round_trip_s:g} ms | {' | '.join(speeds)} |")


if __name__ == "__main__":
    main()
