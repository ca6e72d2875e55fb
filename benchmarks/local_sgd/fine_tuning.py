"""What each way of communicating keeps of DDP's gain when a pretrained language model is fine-tuned.

    python -m benchmarks.local_sgd.fine_tuning    about ten minutes on two cores; downloads distilgpt2

Two gloo ranks fine-tune the last block of distilgpt2 (7.1 million parameters) on texts that come with Python:
one on its sources, one on its English manual. All ways use AdamW with the same schedule and batches. The five
frozen blocks are computed once, and the softmax covers the 4,096 most frequent tokens. The loss is that on
held-out parts of both texts. Bytes are the kernel's TCP count at the busier rank, the start included.
"""

from __future__ import annotations

import copy
import statistics
import sys
import sysconfig
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.findings import RESULTS, findings, heading, say
from benchmarks.markdown import table, write_page
from benchmarks.outside import tcp_bytes
from benchmarks.testbed.ranks import Loopback, end_on_sigterm
from benchmarks.testbed.trial import Parent, at_rank, trial

if TYPE_CHECKING:
    import torch

MODULE = "benchmarks.local_sgd.fine_tuning"
MODEL = "distilbert/distilgpt2"
DDP, POWERSGD, ALONE, ONCE = "DDP", "torch's PowerSGD hook, rank 4", "each rank alone", "alone, averaged once"
_SHARED = {"every": 5, "codec": "eden:bits=2", "low_memory": True}
LOCAL: dict[str, dict[str, Any]] = {
    "dance, 65 MB": {**_SHARED, "sync_codec": "eden:bits=4"},
    "dance, 4 MB": {**_SHARED, "low_rank": 29, "sync_codec": "eden:bits=1"},
}
# Rates and the settings above were chosen on seed 0, which is not reported; dance takes the rate of DDP.
RATES = {DDP: 2e-3, POWERSGD: 1e-3, ALONE: 1e-3, "dance, 65 MB": 2e-3, "dance, 4 MB": 2e-3}
_ONCE_CODECS = ("none", "eden:bits=4")  # the most that one message can use of 65 MB, and of 4 MB
_BATCH, _LENGTH, _HELD_OUT, _TOKENS, _WARM_UP = 2, 64, 48, 4096, 8


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured."""

    seeds: tuple[int, ...] = (1, 2, 3)
    """Orders of the batches."""
    ways: tuple[str, ...] = tuple(RATES)
    """Rows of the table."""
    rates: tuple[float, ...] = ()
    """Learning rates to try, instead of each way's own."""
    steps: int = 160
    """Optimizer steps, each on 128 tokens per rank."""
    out: Path = RESULTS / "fine_tuning.json"
    """Where results go; the table is written beside it."""


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    if unknown := {*config.ways} - RATES.keys():
        raise SystemExit(f"{MODULE}: no way {unknown.pop()!r}; there are: {'; '.join(RATES)}")
    end_on_sigterm()
    work = {name: value for name, value in vars(config).items() if name != "out"}
    with findings(MODULE, config.out) as found, trial(MODULE, Loopback(2), work, timeout_s=7200) as records:
        for record in records:
            found.records.append(record)
            say("{way}, seed {seed}, rate {rate}: loss {loss:.4f}, {nbytes:,} bytes".format(**record))
    text = table(
        ("way", "MB per rank", "loss", "of DDP's gain, mean (least..most)"), rows(found.records), left=1
    )
    print(heading(found), text, sep="\n\n")
    write_page(config.out, "Fine-tuning distilgpt2 on two texts", heading(found), text)
    return 0 if found.complete else 1


def rows(records: list[dict[str, Any]]) -> list[list[str]]:
    """Returns a row for each way and rate; the gain is that over training alone, with the same seed."""
    ends = {way: {r["seed"]: r["loss"] for r in records if r["way"] == way} for way in (DDP, ALONE)}
    found = []
    for way, rate in dict.fromkeys((each["way"], each["rate"]) for each in records):
        own = [each for each in records if (each["way"], each["rate"]) == (way, rate)]
        known = [each for each in own if all(each["seed"] in losses for losses in ends.values())]
        gains = [
            100 * (ends[ALONE][r["seed"]] - r["loss"]) / (ends[ALONE][r["seed"]] - ends[DDP][r["seed"]])
            for r in known
        ]
        gain = f"{statistics.fmean(gains):.0f} % ({min(gains):.0f}..{max(gains):.0f})" if gains else ""
        megabytes, loss = max(each["nbytes"] for each in own) / 1e6, statistics.fmean(r["loss"] for r in own)
        found.append([f"{way} (rate {rate:g})", f"{megabytes:,.1f}", f"{loss:.3f}", gain])
    return found


class Task:
    """The pretrained model, and for this rank's text what its last block is given."""

    def __init__(self, rank: int, steps: int) -> None:
        import torch
        import torch.distributed as dist
        from transformers import AutoModelForCausalLM, AutoTokenizer
        from transformers.utils import logging

        logging.disable_progress_bar()
        self.model = AutoModelForCausalLM.from_pretrained(MODEL).eval().requires_grad_(False)
        ids = AutoTokenizer.from_pretrained(MODEL)(" ".join(_text(rank).split()), verbose=False).input_ids
        windows = torch.tensor(ids).unfold(0, _LENGTH + 1, _LENGTH + 1)
        order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))
        windows = windows[order[: steps * _BATCH + _HELD_OUT]]
        counts = windows.flatten().bincount(minlength=self.model.config.vocab_size)
        dist.all_reduce(counts)
        frequent = counts.topk(_TOKENS).indices
        self.head = self.model.lm_head.weight[frequent]
        classes = torch.full_like(counts, -100)  # other tokens count for nothing
        classes[frequent] = torch.arange(_TOKENS)
        self.targets = classes[windows[:, 1:]]
        body = self.model.transformer
        self.pretrained, self.norm = body.h.pop(-1), body.ln_f
        body.ln_f = torch.nn.Identity()
        self.inputs = torch.cat(
            [body(x, use_cache=False).last_hidden_state for x in windows[:, :-1].split(16)]
        )

    def fresh(self) -> torch.nn.Module:
        """Returns a copy of the last block, with the frozen rest inside it for the start to handle."""
        block: torch.nn.Module = copy.deepcopy(self.pretrained).requires_grad_(True)
        block.frozen = self.model
        return block

    def loss(self, block: Callable[..., Any], rows: Any) -> torch.Tensor:
        from torch.nn.functional import cross_entropy

        out = block(self.inputs[rows])
        logits = self.norm(out[0] if isinstance(out, tuple) else out) @ self.head.T
        return cross_entropy(logits.flatten(0, 1), self.targets[rows].flatten())

    def held_out_loss(self, block: torch.nn.Module) -> float:
        """Returns the mean over both ranks' models and both texts."""
        import torch
        import torch.distributed as dist

        total = torch.zeros(())
        with torch.no_grad():
            for source in range(2):
                theirs = copy.deepcopy(self.pretrained)
                for each, own in zip(theirs.parameters(), _trained(block), strict=True):
                    dist.broadcast(each.copy_(own), source)
                total += self.loss(theirs, slice(-_HELD_OUT, None)) / 4
        dist.all_reduce(total)
        return float(total)


def _text(rank: int) -> str:
    from pydoc_data.topics import topics

    if rank:
        return "\n".join(dict.fromkeys(part for each in topics.values() for part in each.split("\n\n")))
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return "".join(each.read_text("utf8")[:8000] for each in sources)


def _trained(block: torch.nn.Module) -> list[torch.Tensor]:
    return [each for each in block.parameters() if each.requires_grad]


def _sent_since(before: int) -> int:
    """Returns the bytes of the busier rank."""
    import torch
    import torch.distributed as dist

    dist.barrier()
    sent = torch.tensor(tcp_bytes() - before)
    dist.all_reduce(sent, dist.ReduceOp.MAX)
    return int(sent)


def train(task: Task, way: str, rate: float, seed: int, steps: int) -> torch.nn.Module:
    """Returns the block after training."""
    import torch
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

    from dance.local_sgd import LocalSGD

    block = wrapped = task.fresh()
    optimizer = torch.optim.AdamW(_trained(block), rate, betas=(0.9, 0.99), weight_decay=0.0, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: min((k + 1) / _WARM_UP, 1 - k / steps))
    local = LocalSGD(block, **LOCAL[way]) if way in LOCAL else None
    if way in (DDP, POWERSGD):
        # One bucket, because torch's hook may hang with several on gloo; equal weights need no broadcast.
        wrapped = torch.nn.parallel.DistributedDataParallel(block, bucket_cap_mb=1000, init_sync=False)
    if way == POWERSGD:
        state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for rows in torch.randperm(steps * _BATCH, generator=torch.Generator().manual_seed(seed)).split(_BATCH):
        optimizer.zero_grad()
        task.loss(wrapped, rows).backward()
        optimizer.step()
        schedule.step()
        if local is not None:
            local.step()
    if local is not None:
        local.sync()
    return block


def averaged_once(task: Task, block: torch.nn.Module, codec: str) -> torch.nn.Module:
    """Returns the pretrained block plus the mean of what the ranks' ``block`` has learned."""
    from dance.local_sgd import LocalSGD

    mean = task.fresh()
    local = LocalSGD(mean, every=1, codec=codec)
    for each, learned in zip(_trained(mean), _trained(block), strict=True):
        each.detach().copy_(learned.detach())
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "local_sgd")
        local.step()
    return mean


def measure(work: dict[str, Any], parent: Parent) -> None:
    """At every rank."""
    import torch.distributed as dist

    task = Task(dist.get_rank(), work["steps"])

    def tell(make: Callable[..., torch.nn.Module], *args: Any, **record: Any) -> torch.nn.Module:
        dist.barrier()
        before = tcp_bytes()
        block = make(task, *args)
        parent.tell({**record, "nbytes": _sent_since(before), "loss": task.held_out_loss(block)})
        return block

    for seed in work["seeds"]:
        for way in work["ways"]:
            for rate in work["rates"] or [RATES[way]]:
                block = tell(train, way, rate, seed, work["steps"], way=way, seed=seed, rate=rate)
                for codec in _ONCE_CODECS if way == ALONE else ():
                    tell(averaged_once, block, codec, way=f"{ONCE}, {codec}", seed=seed, rate=rate)


if __name__ == "__main__":
    sys.exit(0 if at_rank(measure) else main())
