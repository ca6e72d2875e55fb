"""Arithmetic and memory of "lowrank" on the matrices of GPT-2's blocks, at two ranks of one thread each.

    python -m benchmarks.lowrank.costs [PART...]        two minutes; `memory` needs 14 GB

Arithmetic is given in tokens: three matrix products per layer on so many tokens take as long. It is measured
in turn with those products, as `dance bench` times it, and as the CPU time that the whole hook adds to a step
without communication in the same round; figures are medians over the rounds.
Memory is the kernel's peak resident size, beyond that of plain DDP.
The part `small` gives the CPU time of a step of an MLP with 100,000 weights, at its floor of 1 bit.
The part `late` compares the hook's CPU time with and without late directions.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks

import dance.ddp
from benchmarks.outside import peak_nbytes
from benchmarks.wide_area.launch import side_by_side
from dance.bench.low_rank import LowRankStep

_SHAPES = [torch.Size(shape) for shape in ((2304, 768), (768, 768), (3072, 768), (768, 3072))]
_BLOCK_NUMEL = sum(shape.numel() for shape in _SHAPES)
_TOKENS = 1024
_MEMORY_BLOCKS = (12, 30)
_SMALL_STEPS = 16  # timed together; one of so many messages is announced
_ROUNDS = 9
_SMALL_ROUNDS = 21
_PARTS = ("tokens", "small", "late", "memory")
_Result = TypeVar("_Result")


class _Blocks(torch.nn.Module):
    def __init__(self, count: int) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.randn(shape) for shape in _SHAPES * count)

    def forward(self, tokens: int) -> torch.Tensor:
        return sum(
            (torch.randn(tokens, weight.shape[1]) @ weight.T).square().mean() for weight in self.weights
        )


class _SmallNetwork(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.hidden = torch.nn.Linear(128, 256)
        self.middle = torch.nn.Linear(256, 256)
        self.output = torch.nn.Linear(256, 10)

    def forward(self, tokens: int) -> torch.Tensor:
        features = self.hidden(torch.randn(tokens, 128)).relu()
        return self.output(self.middle(features).relu()).square().mean()


def _prepare_step(model: torch.nn.Module, codec: str | None, **options: float) -> Callable[[], None]:
    ddp = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(ddp.parameters(), fused=True)
    if codec == "nothing":
        ddp.register_comm_hook(None, debugging_hooks.noop_hook)
    elif codec is not None:
        dance.ddp.attach(ddp, codec, optimizer=optimizer, **options)

    def step() -> None:
        optimizer.zero_grad()
        ddp(8).backward()
        optimizer.step()

    return step


def _measure_cpu_s(work: Callable[[], object], num_calls: int = 2) -> float:
    """Returns the mean of an even number of calls, because even and odd steps differ."""
    start_s = time.process_time()
    for _ in range(num_calls):
        work()
    return (time.process_time() - start_s) / num_calls


def _measure_tokens(codec: str) -> dict[str, float]:
    operands = [(torch.randn(_TOKENS, shape[1]), torch.randn(shape)) for shape in _SHAPES]
    works = {
        "arithmetic": LowRankStep(codec, torch.randn(_BLOCK_NUMEL), _SHAPES).run,
        "no communication": _prepare_step(_Blocks(1), "nothing"),
        "plain DDP": _prepare_step(_Blocks(1), None),
        "the hook without look-ahead": _prepare_step(_Blocks(1), codec, look_ahead=0),
        "the hook": _prepare_step(_Blocks(1), codec),
    }
    tokens: dict[str, list[float]] = {name: [] for name in works}
    for work in works.values():
        _measure_cpu_s(work)  # DDP regroups its buckets, and memory is touched for the first time
    for _ in range(_ROUNDS):
        token_s = 3 * _measure_cpu_s(lambda: [batch @ weight.T for batch, weight in operands]) / _TOKENS
        for name, work in works.items():
            tokens[name].append(_measure_cpu_s(work) / token_s)
    base_tokens = tokens.pop("no communication")
    medians = {"arithmetic": statistics.median(tokens.pop("arithmetic"))}
    return medians | {name: _find_excess(values, base_tokens) for name, values in tokens.items()}


def _find_excess(values: Sequence[float], bases: Sequence[float]) -> float:
    return statistics.median(value - base for value, base in zip(values, bases, strict=True))


def _measure_small_steps_s() -> list[float]:
    """Returns the CPU time of a step without communication, and what plain DDP and the hook add."""
    steps = [_prepare_step(_SmallNetwork(), codec) for codec in ("nothing", None, "lowrank:bits=1")]
    rounds = [[_measure_cpu_s(step, _SMALL_STEPS) for step in steps] for _ in range(_SMALL_ROUNDS)]
    base_s, plain_s, hook_s = zip(*rounds, strict=True)
    return [statistics.median(base_s), _find_excess(plain_s, base_s), _find_excess(hook_s, base_s)]


def _measure_peak(num_blocks: int, codec: str | None) -> int:
    step = _prepare_step(_Blocks(num_blocks), codec)
    for _ in range(4):
        step()
    return peak_nbytes()


def _run_at_ranks(function: Callable[[], _Result]) -> _Result:
    def run_at(rank: int) -> _Result:
        dist.init_process_group("gloo", f"file://{folder}/store", world_size=2, rank=rank)
        return function()

    with tempfile.TemporaryDirectory() as folder:
        return side_by_side([partial(run_at, rank) for rank in range(2)])[0]


def _print_tokens(codec: str) -> None:
    tokens = _run_at_ranks(partial(_measure_tokens, codec))
    print(f"arithmetic: {tokens.pop('arithmetic'):.0f} tokens")
    for name, step_tokens in tokens.items():
        print(f"{name} adds {step_tokens:.0f} tokens to a step without communication")


def _print_small_steps() -> None:
    base_s, plain_s, hook_s = _run_at_ranks(_measure_small_steps_s)
    plain_ms = 1e3 * plain_s
    hook_ms = 1e3 * hook_s
    print(
        f"100,000 weights: to a step of {1e3 * base_s:.2f} ms plain DDP adds {plain_ms:.2f} ms, "
        f"and the hook {hook_ms:.2f} ms, {hook_ms / plain_ms:.1f} times as much"
    )


def _measure_late_ratios(codec: str) -> list[float]:
    """Returns what the hook adds to a step with late directions, relative to what it adds without them."""
    ratios = []
    for make_model, prompt_codec in ((partial(_Blocks, 1), codec), (_SmallNetwork, "lowrank:bits=1")):
        steps = [
            _prepare_step(make_model(), name)
            for name in ("nothing", prompt_codec, f"{prompt_codec},wait=0.125")
        ]
        num_calls = _SMALL_STEPS if make_model is _SmallNetwork else 4
        rounds = [[_measure_cpu_s(step, num_calls) for step in steps] for _ in range(_ROUNDS)]
        base_s, prompt_s, late_s = zip(*rounds, strict=True)
        ratios.append(_find_excess(late_s, base_s) / _find_excess(prompt_s, base_s))
    return ratios


def _print_late_ratios(codec: str) -> None:
    large, small = _run_at_ranks(partial(_measure_late_ratios, codec))
    print(
        f"with wait=0.125 the hook takes {large:.2f} times as long, and {small:.2f} times for 100,000 weights"
    )


def _print_memory(codec: str) -> None:
    for num_blocks in _MEMORY_BLOCKS:
        peak, plain_peak = (_run_at_ranks(partial(_measure_peak, num_blocks, name)) for name in (codec, None))
        numel = num_blocks * _BLOCK_NUMEL
        print(
            f"memory with {numel / 1e6:.0f} million parameters: {(peak - plain_peak) / numel:.2f} bytes each"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(_PARTS)}; by default all")
    parser.add_argument("--bits", type=float, default=0.25, help="bits per parameter (default: 0.25)")
    parser.add_argument("--wait", type=float, default=1.0, help="that option, for `memory` (default: 1)")
    options = parser.parse_args()
    codec = f"lowrank:bits={options.bits}"
    printers = [
        partial(_print_tokens, codec),
        _print_small_steps,
        partial(_print_late_ratios, codec),
        partial(_print_memory, f"{codec},wait={options.wait}"),
    ]
    for part in options.parts:
        if part not in _PARTS:
            parser.error(f"there is no part {part!r}; choose from {', '.join(_PARTS)}")
    torch.set_num_threads(1)
    for part in options.parts or _PARTS:
        printers[_PARTS.index(part)]()


if __name__ == "__main__":
    main()
