"""One run of a method: training, which is kept in a file, and scoring."""

from __future__ import annotations

import hashlib
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.own_gan.accuracy import measure_accuracies
from benchmarks.own_gan.images import Images, divide_train_images, load_test_images
from benchmarks.own_gan.networks import CLASSES
from benchmarks.own_gan.outcome import Outcome
from benchmarks.own_gan.records import Record, RunKey, encode_preview
from benchmarks.own_gan.scores import draw_samples, score_samples
from benchmarks.own_gan.studies import METHODS, STUDIES
from benchmarks.own_gan.tasks import Task

_PREVIEW_IMAGES = 10
_CLASSIFIER_SAMPLES = 10_000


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
            outcome = METHODS[self.method].train(self.task, self.seed)
            outcome.timings.setdefault("cpu_s", time.process_time() - start_s)
            outcome.save(path)
        return Outcome.load(path)

    def score(self, outcome: Outcome) -> Record:
        has_preview = self.seed == 0 and STUDIES[self.study].is_pictured
        return Record(
            study=self.study,
            steps=self.task.steps,
            sites=self.task.sites,
            method=self.method,
            seed=self.seed,
            date=time.strftime("%Y-%m-%d"),
            scores={name: round(score, 4) for name, score in self._compute_scores(outcome).items()},
            nbytes=outcome.nbytes,
            timings=outcome.timings,
            notes=outcome.notes,
            preview=encode_preview(self._draw_preview(outcome)) if has_preview else "",
        )

    def _compute_scores(self, outcome: Outcome) -> dict[str, float]:
        measure = STUDIES[self.study].measure
        if measure == "quality":
            return score_samples(self.task, outcome.snapshots)
        if measure == "accuracy":
            return measure_accuracies(self._draw_labelled_images(outcome), load_test_images(self.task))
        return {}

    def _draw_labelled_images(self, outcome: Outcome) -> Images:
        """Returns the training images if the method has no generator."""
        if not outcome.snapshots:
            return divide_train_images(self.task)[0]
        labels = torch.arange(_CLASSIFIER_SAMPLES) % CLASSES
        return Images(draw_samples(self.task, outcome.snapshots[-1], labels), labels)

    def _draw_preview(self, outcome: Outcome) -> Tensor:
        """Returns evenly spaced samples, so that all classes and all pooled generators appear."""
        test = load_test_images(self.task)
        stride = len(test) // _PREVIEW_IMAGES
        if not outcome.snapshots:
            return test.pixels[stride // 2 :: stride]
        return draw_samples(self.task, outcome.snapshots[-1], test.conditions)[stride // 2 :: stride]
