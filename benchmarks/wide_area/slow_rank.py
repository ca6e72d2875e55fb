"""Three fast ranks beside one that is three times slower.

A `transformers.Trainer` fits a small character model for 60 counted steps, over 100 Mbit/s with a round trip
of 100 ms. A pause in the forward pass stands for a larger model: it lasts 0.7 s, and 2.1 s at the slow rank.
"Training" is the share of a fast rank's time in those pauses, from its first step to the end of the last
average. The fast sites have different Python sources. The slow site has English with rotated letters, which
the others' data cannot teach. Losses are on held-out text. Cells hold the median and the range of the runs.
"""

from __future__ import annotations

import codecs
import contextlib
import importlib
import inspect
import io
import statistics
import sys
import tempfile
import time
from functools import partial
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import StackDataset
from transformers import Trainer, TrainingArguments

import dance.integrations
from benchmarks import markdown
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area import launch

PROFILE = Profile(up_mbps=100, down_mbps=100, round_trip_s=0.1)
STEP_S = (0.7, 0.7, 0.7, 2.1)
STEPS = 60
CONTEXT = 8
LINE: dict[str, Any] = {"every": 5, "delay": 1, "codec": "eden:bits=1", "scale_lr": True}
METHODS = {"DDP, plain gloo": None, "local SGD": LINE, "with extra_steps=10": LINE | {"extra_steps": 10}}
SITES = ("site 0", "site 1", "site 2", "slow site")


class CharacterModel(nn.Module):
    def __init__(self, pause_s: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Embedding(128, 12), nn.Flatten(), nn.Linear(12 * CONTEXT, 128), nn.GELU(), nn.Linear(128, 128)
        )
        self.pause_s = pause_s
        self.starts_s: list[float] = []

    def forward(self, windows: Tensor) -> dict[str, Tensor]:
        if self.training:
            self.starts_s.append(time.monotonic())
            time.sleep(self.pause_s)
        return {"loss": nn.functional.cross_entropy(self.layers(windows[:, :-1]), windows[:, -1])}


def load_windows(rank: int) -> tuple[Tensor, Tensor]:
    """Returns the site's windows of text for training, and those that are held out."""
    modules = ("argparse", "tarfile", "difflib")
    if rank < len(modules):
        text = inspect.getsource(importlib.import_module(modules[rank]))
    else:
        text = codecs.encode("".join(topics.values())[:80_000], "rot13")
    characters = " ".join(text.split()).encode("ascii", "ignore")
    windows = torch.tensor(list(characters)).unfold(0, CONTEXT + 1, 1)
    is_held_out = torch.arange(len(windows)) // 1000 % 10 == 0
    return windows[~is_held_out], windows[is_held_out]


def at_rank(rank: int, world: int, options: dict[str, Any] | None, seed: int) -> dict[str, Any]:
    sys.modules.setdefault("deepspeed", None)  # Accelerate would take seconds to import it
    torch.manual_seed(seed)
    model = CharacterModel(STEP_S[rank])
    training, held_out = load_windows(rank)
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        arguments = TrainingArguments(
            folder,
            max_steps=STEPS,
            per_device_train_batch_size=64,
            learning_rate=0.01,
            seed=seed,
            use_cpu=True,
            ddp_backend="gloo",
            ddp_find_unused_parameters=False,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        trainer = Trainer(model, arguments, train_dataset=StackDataset(windows=training))
        if options is not None:
            dance.integrations.attach(trainer, **options)
        trainer.train()
    seconds = time.monotonic() - model.starts_s[0]
    return {
        "seconds": seconds,
        "training": len(model.starts_s) * STEP_S[rank] / seconds,
        "loss": model.eval()(held_out)["loss"].item(),
        "weights": parameters_to_vector(model.parameters()).tolist(),
    }


def measure(run: int) -> list[dict[str, Any]]:
    jobs = [partial(launch.run, at_rank, len(SITES), PROFILE, options, run) for options in METHODS.values()]
    rows = []
    for method, ranks in zip(METHODS, launch.side_by_side(jobs), strict=True):
        if any(rank["weights"] != ranks[0]["weights"] for rank in ranks):
            raise RuntimeError(f"{method}: the ranks have ended with different weights")
        row = {"run": run, "method": method, "seconds": max(rank["seconds"] for rank in ranks)}
        row["training"] = statistics.mean(rank["training"] for rank in ranks[:-1])
        for site, rank in zip(SITES, ranks, strict=True):
            row[f"loss, {site}"] = rank["loss"]
        rows.append(row)
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    formats = {"seconds": ".0f", "training": ".3f"} | {f"loss, {site}": ".2f" for site in SITES}
    lines = []
    for method in METHODS:
        runs = [row for row in rows if row["method"] == method]
        cells = [markdown.spread([row[name] for row in runs], form) for name, form in formats.items()]
        lines.append([method, *cells])
    return markdown.table(["", *formats], lines, left=1)
