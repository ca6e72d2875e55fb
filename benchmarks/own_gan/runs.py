"""One run of a method: training, which is kept in a file, and scoring."""

from __future__ import annotations

import base64
import hashlib
import statistics
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from torch import Tensor

from benchmarks.own_gan.outcome import Outcome, count_bytes
from benchmarks.own_gan.records import Record, RunKey
from benchmarks.own_gan.scores import Scorer, draw_samples
from benchmarks.own_gan.studies import METHODS, STUDIES
from benchmarks.own_gan.tasks import Task

_SCORED_SNAPSHOTS = 3  # a GAN's scores swing, so the last ones are averaged
_PREVIEW_IMAGES = 10
_KID_SITES = (1, 16)
_make_scorer = cache(Scorer)


@dataclass(frozen=True)
class Run:
    study: str
    task: Task
    method: str
    seed: int
    folder: Path

    @property
    def key(self) -> RunKey:
        return self.study, self.task.steps, self.task.sites, self.method, self.seed

    @property
    def name(self) -> str:
        return f"{self.study}_{self.task.sites}_{self.method}_seed{self.seed}"

    def train(self, *, again: bool = False) -> Outcome:
        self.folder.mkdir(parents=True, exist_ok=True)
        digest = hashlib.sha256(repr(self.task).encode()).hexdigest()
        path = self.folder / f"{self.name}_{digest[:8]}.pt"
        if again or not path.exists():
            start_s = time.process_time()
            outcome = METHODS[self.method](self.task, self.seed)
            outcome.timings.setdefault("cpu_s", time.process_time() - start_s)
            outcome.save(path)
        return Outcome.load(path)

    def score(self, outcome: Outcome) -> Record:
        scorer = _make_scorer(self.folder)
        curve = []
        for index, snapshot in enumerate(outcome.snapshots):
            samples = draw_samples(self.task, snapshot, seed=index)
            curve.append(round(scorer.compute_distance(samples), 2))
        last_samples = draw_samples(self.task, outcome.last_generators)
        has_kid = STUDIES[self.study].has_kid and self.seed == 0 and self.task.sites in _KID_SITES
        return Record(
            study=self.study,
            steps=self.task.steps,
            sites=self.task.sites,
            method=self.method,
            seed=self.seed,
            date=time.strftime("%Y-%m-%d"),
            distance=statistics.mean(curve[-_SCORED_SNAPSHOTS:]),
            distance_curve=curve,
            last_distance=scorer.compute_distance(last_samples),
            auc=scorer.compute_auc(samples),
            kid=scorer.compute_kid(samples) if has_kid else None,
            nbytes=outcome.nbytes,
            generator_nbytes=count_bytes(*outcome.last_generators),
            timings=outcome.timings,
            warning_steps=outcome.warning_steps,
            preview=_encode_preview(samples) if self.seed == 0 else "",
        )


def _encode_preview(samples: Tensor) -> str:
    pixels = (127.5 * (samples[:_PREVIEW_IMAGES] + 1)).round().byte()
    return base64.b64encode(pixels.numpy().tobytes()).decode()
