"""What `compress_all` gains and costs in unchanged programs on two ranks.

    python -m benchmarks.collectives.any_program speed     three minutes; needs root and DeepSpeed
    python -m benchmarks.collectives.any_program loss      ten minutes on two cores; downloads distilgpt2

speed: steps of DeepSpeed ZeRO-3 on a Llama of 5.5 million bfloat16 parameters, with and without the default
rules in turn; and the CPU time that the kernels add to a call that they leave alone.
loss: the held-out loss of distilgpt2 after fine-tuning under DDP, with exact sums and with sums="int8".
"""

from __future__ import annotations

import os
import statistics
import sys
import time
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal

from benchmarks.findings import RESULTS, Findings, findings, heading, say
from benchmarks.markdown import seconds_of, spread, table, write_page
from benchmarks.testbed.ranks import end_on_sigterm
from benchmarks.testbed.trial import LOOPBACK, Parent, at_rank, bed_of, trial

MODULE = "benchmarks.collectives.any_program"
PRETRAINED = "distilbert/distilgpt2"
_TOKENS, _HELD_OUT = 64, 64  # of a rank in a step of `loss`; and the number of such rows that are held out
_SPEED_S, _LEAST_PAIRS = 15.0, 3  # each link is measured for so long, and for so many pairs of steps


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    links: tuple[str, ...] = ("100mbit", "1gbit", LOOPBACK)
    """Rates of each rank's link, for speed."""
    tokens: tuple[int, ...] = (8, 128)
    """Tokens of a rank in a step, for speed. They set the time of computing, and not the bytes."""
    steps: int = 200
    """Optimizer steps, for loss."""
    out: Path = RESULTS
    """Folder of the results."""


def zero3_step() -> Callable[[int], None]:
    os.environ["DS_ACCELERATOR"] = "cpu"
    warnings.simplefilter("ignore", FutureWarning)  # DeepSpeed calls collectives by their older names
    import deepspeed
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it is for ranks of one machine
    torch.manual_seed(0)
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "num_attention_heads": 8}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=2, **sizes)).bfloat16()
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 4e6},
    }
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]
    torch.manual_seed(torch.distributed.get_rank())

    def step(tokens: int) -> None:
        ids = torch.randint(256, (1, tokens))
        engine.backward(engine(ids, labels=ids).loss)
        engine.step()

    return step


def _compare_rules() -> None:
    """Makes the ranks compare their rules now, since a program does that once, and not in every step."""
    import torch

    torch.distributed.all_to_all_single(torch.empty(2), torch.zeros(2), [1, 1], [1, 1])


def _remove_kernels() -> None:
    """Removes the kernels that `undo` leaves, so that the baseline is torch alone.

    That is safe only because no other thread of this benchmark communicates after a barrier.
    """
    import torch

    from dance.integrations.any_program.operators import register_kernels

    torch.distributed.barrier()
    register_kernels()._destroy()
    register_kernels.cache_clear()


def speed(step: Callable[[], None]) -> dict[str, Any]:
    """Returns the seconds of pairs of steps, without and with compression, and what was sent."""
    import torch
    import torch.distributed as dist

    from dance.integrations import compress_all

    def timed(*, compresses: bool) -> tuple[float, Any]:
        _remove_kernels()
        with compress_all() if compresses else nullcontext() as compression:
            _compare_rules()
            start_s = time.monotonic()
            step()
            dist.barrier()
            return time.monotonic() - start_s, compression

    pairs, goes_on = [], torch.ones(1)
    for _ in range(2):  # DeepSpeed traces the first step, and dance measures the link
        timed(compresses=True)
    while goes_on:
        order = (False, True) if len(pairs) % 2 else (True, False)
        found = {each: timed(compresses=each) for each in order}
        pairs.append((found[False][0], found[True][0]))
        dist.broadcast(goes_on.fill_(len(pairs) < _LEAST_PAIRS or sum(map(sum, pairs)) < _SPEED_S), 0)
    compression = found[True][1]
    traffic = compression.stats().values()
    share = sum(each.bytes_sent for each in traffic) / sum(each.raw_bytes for each in traffic)
    return {"pairs": pairs, "share": share, "mbps": compression.link_mbps()}


def added_s() -> dict[str, float]:
    """Returns the CPU time that a call left alone takes longer; a large one, because the link is fast."""
    import torch
    import torch.distributed as dist

    from dance.integrations import compress_all

    small, large = torch.zeros(16), torch.zeros(1 << 14)
    calls = {
        "small, in a group of one rank": partial(dist.all_reduce, small, group=dist.new_subgroups(1)[0]),
        "small": partial(dist.all_reduce, small),
        "integers": partial(dist.all_reduce, large.int()),
        "large": partial(dist.all_reduce, large),
    }

    def each_s(call: Callable[[], object]) -> float:
        call()
        start_s = time.thread_time()
        for _ in range(200):
            call()
        return (time.thread_time() - start_s) / 200

    def difference_s(call: Callable[[], object], *, is_undone: bool = False) -> float:
        _remove_kernels()
        plain_s = each_s(call)
        with compress_all() as compression:
            if is_undone:
                compression.undo()
            return each_s(call) - plain_s

    timers = {name: partial(difference_s, call) for name, call in calls.items()}
    timers["small, after undo"] = partial(difference_s, calls["small"], is_undone=True)
    return {name: statistics.median(timer() for _ in range(15)) for name, timer in timers.items()}


def loss(steps: int, parent: Parent) -> None:
    from pydoc_data.topics import topics

    import torch
    import torch.distributed as dist
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from dance.integrations import compress_all

    text = "\n".join(dict.fromkeys(part for each in topics.values() for part in each.split("\n\n")))
    ids = torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED)(text, verbose=False)["input_ids"])
    rows = ids[: len(ids) // _TOKENS * _TOKENS].view(-1, _TOKENS)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held_out, trained = (each[dist.get_rank() :: 2] for each in (rows[:_HELD_OUT], rows[_HELD_OUT:]))

    @torch.no_grad()
    def held_out_loss(model: Any) -> float:
        dist.all_reduce(total := torch.stack([model(x, labels=x).loss for x in held_out.chunk(8)]).mean())
        return float(total) / 2

    for sums in ("none", "int8"):
        model = AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype=torch.float32)  # without dropout
        model.get_input_embeddings().requires_grad_(False)
        before = held_out_loss(model)
        ddp = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-4, fused=True)
        with compress_all(sums=sums, copies="none") as compression:
            for step in range(steps):
                x = trained[step % len(trained)][None]
                optimizer.param_groups[0]["lr"] = 1e-4 * (1 - step / steps)
                ddp(x, labels=x).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        sent = compression.stats()["sums"].bytes_sent
        parent.tell({"sums": sums, "before": before, "after": held_out_loss(model), "nbytes": sent})


def speed_tables(found: Findings) -> list[str]:
    rows = [
        [
            each["link"],
            str(each["tokens"]),
            f"{each['mbps']:,.0f}",
            f"{each['share']:.2f}",
            *(seconds_of(statistics.median(side)) for side in zip(*each["pairs"], strict=True)),
            spread([plain / ours for plain, ours in each["pairs"]]),
        ]
        for each in found.records
        if "pairs" in each
    ]
    added = [
        [name, f"{1e6 * s:.0f}"] for each in found.records for name, s in each.get("added_s", {}).items()
    ]
    columns = ("link", "tokens", "measured Mbit/s", "share of bytes", "torch", "dance", "times as fast")
    return [table(columns, rows, left=1), table(("all-reduce left alone", "added µs"), added, left=1)]


def loss_tables(found: Findings) -> list[str]:
    rows = [
        [each["sums"], f"{each['before']:.4f}", f"{each['after']:.4f}", f"{each['nbytes'] / 1e6:,.0f}"]
        for each in found.records
    ]
    return [table(("sums", "held-out loss before", "after", "MB sent"), rows, left=1)]


def measure(work: dict[str, Any], parent: Parent) -> None:
    if work["part"] == "loss":
        loss(work["steps"], parent)
        return
    step = zero3_step()
    for tokens in work["tokens"]:
        parent.tell({"link": work["link"], "tokens": tokens, **speed(partial(step, tokens))})
    if work["link"] == LOOPBACK:
        parent.tell({"added_s": added_s()})


def main(part: Literal["speed", "loss"], /, config: Config) -> int:
    end_on_sigterm()
    path = config.out / f"any_program_{part}.json"
    with findings(MODULE, path) as found:
        for link in config.links if part == "speed" else (LOOPBACK,):
            say(f"{part} over {link}")
            work = {"part": part, "link": link, "steps": config.steps, "tokens": config.tokens}
            with bed_of(link, 2) as bed, trial(MODULE, bed, work, timeout_s=7200.0) as records:
                found.records += records
    tables = speed_tables(found) if part == "speed" else loss_tables(found)
    print(heading(found), *tables, sep="\n\n")
    write_page(path, f"compress_all: {part}", heading(found), *tables)
    return 0 if found.complete else 1


if __name__ == "__main__":
    if not at_rank(measure):
        import tyro

        options = {"prog": f"python -m {MODULE}", "description": __doc__}
        sys.exit(tyro.cli(main, config=(tyro.conf.OmitArgPrefixes,), **options))
