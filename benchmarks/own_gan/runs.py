"""The methods, and a folder of finished runs, so that nothing is trained or scored twice."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable
from dataclasses import astuple, dataclass
from functools import cache
from pathlib import Path

from benchmarks.own_gan import rivals
from benchmarks.own_gan.attached import Attached
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.scores import Scorer
from benchmarks.own_gan.tasks import BATCH, Task
from dance.base.files import write_atomic

MODEL_PARALLEL = "dance, model parallel"
DATA_PARALLEL = "dance, data parallel"
CENTRAL = "central"
POOLED = "alone, samples pooled"
LONE_SITE = "one site alone"
METHODS: dict[str, Callable[[Task, int], Outcome]] = {
    MODEL_PARALLEL: Attached("model-parallel"),
    f"{MODEL_PARALLEL}, every=50": Attached("model-parallel", every=50),
    f"{MODEL_PARALLEL}, every=10": Attached("model-parallel", every=10),
    f"{MODEL_PARALLEL}, torch.randn": Attached("model-parallel", uses_sectors=False),
    DATA_PARALLEL: Attached("data-parallel"),
    f"{DATA_PARALLEL}, torch.randn": Attached("data-parallel", uses_sectors=False),
    f"{DATA_PARALLEL}, only generators": Attached("data-parallel", shares_discriminator=False),
    f"{DATA_PARALLEL}, padded batches": Attached("data-parallel", extra_rows=4 * BATCH),
    CENTRAL: rivals.train_central,
    POOLED: rivals.train_pooled,
    "FL-GAN": rivals.train_fl_gan,
    "MD-GAN": rivals.train_md_gan,
}
_make_scorer = cache(Scorer)


@dataclass(frozen=True)
class Run:
    task: Task
    method: str
    seed: int
    folder: Path

    def train(self) -> Outcome:
        if self.method == LONE_SITE:
            pooled = Run(self.task, POOLED, self.seed, self.folder).train()
            return Outcome([snapshot[:1] for snapshot in pooled.snapshots])
        path = self._make_path(".pt")
        if not path.exists():
            start_s = time.monotonic()
            outcome = METHODS[self.method](self.task, self.seed)
            outcome.seconds = time.monotonic() - start_s
            outcome.save(path)
        return Outcome.load(path)

    def score(self) -> dict[str, float]:
        """Returns the scores, the bytes per site, and the seconds that training and scoring took."""
        path = self._make_path(".json")
        if not path.exists():
            outcome = self.train()
            start_s = time.monotonic()
            scores = _make_scorer(self.task.data).score(self.task, outcome)
            scores["nbytes"] = outcome.nbytes
            scores["seconds"] = outcome.seconds + time.monotonic() - start_s
            write_atomic(path, json.dumps(scores).encode())
        return dict(json.loads(path.read_text()))

    def _make_path(self, suffix: str) -> Path:
        self.folder.mkdir(parents=True, exist_ok=True)
        words = re.findall(r"\w+", f"{astuple(self.task)} {self.method} {self.seed}")
        return self.folder / ("-".join(words) + suffix)
