"""Scores of generators that are sampled with `torch.randn`, in training mode and in `eval()` mode."""

from __future__ import annotations

import statistics

import torch

from benchmarks.own_gan.networks import CLASSES, Gan
from benchmarks.own_gan.outcome import Outcome, Snapshot
from benchmarks.own_gan.tasks import Examples, Task, load_data
from dance.gan.metrics.copies import isolation_in_pixels, share_of_copies
from dance.gan.metrics.evaluator import Evaluator
from dance.gan.metrics.judge import Judge

_SAMPLES = 1000  # of each snapshot; the `Evaluator` takes up to so many in one call
_KID_SAMPLES = 150  # of each snapshot
_KID_REAL = 400
_COPY_SAMPLES = 500


def draw_samples(task: Task, snapshot: Snapshot, *, training: bool, seed: int = 0) -> Examples:
    """Returns equally many samples of each generator, shuffled. All labels are equally likely."""
    gan = Gan(task, seed)
    gan.g.train(training)
    labels = torch.arange(_SAMPLES) % CLASSES
    images = []
    for state, part in zip(snapshot, labels.tensor_split(len(snapshot)), strict=True):
        gan.g.load_state_dict(state)
        images.append(gan.sample(part))
    return Examples(torch.cat(images), labels).select(torch.randperm(_SAMPLES))


class Scorer:
    """Compares samples with the test images of a dataset."""

    def __init__(self, data_name: str) -> None:
        self._data = load_data(data_name)
        self._evaluator = Evaluator(self._data, num_images=_SAMPLES)
        self._judge = Judge(None, self._data.test_images, count=_KID_REAL)

    def score(self, task: Task, outcome: Outcome) -> dict[str, float]:
        """Returns the means over the snapshots. Names that end with "_eval" are those of `eval()` mode."""
        scores = self._score_mode(task, outcome, training=True)
        eval_scores = self._score_mode(task, outcome, training=False)
        return scores | {f"{name}_eval": value for name, value in eval_scores.items()}

    def _score_mode(self, task: Task, outcome: Outcome, *, training: bool) -> dict[str, float]:
        rows = []
        for index, snapshot in enumerate(outcome.snapshots):
            samples = draw_samples(task, snapshot, training=training, seed=index)
            rows.append(self._score_samples(task, samples))
        return {name: statistics.mean(row[name] for row in rows) for name in rows[0]}

    def _score_samples(self, task: Task, samples: Examples) -> dict[str, float]:
        evaluation = self._evaluator.evaluate(lambda _: samples.images)
        assert evaluation.fid is not None
        assert evaluation.class_histogram is not None
        scores = {
            "kid": self._judge.evaluate(samples.images[:_KID_SAMPLES]).kid,
            "fid": evaluation.fid,
            "rarest": min(evaluation.class_histogram),
        }
        if task.is_conditional:
            predictions = self._evaluator.labelled(samples.images)
            assert predictions is not None
            scores["accuracy"] = float((predictions == samples.labels).double().mean())
        if task.images_per_site is not None:
            train = task.gather().images
            unseen = isolation_in_pixels(self._data.test_images[:_COPY_SAMPLES], train)
            scores["copies"] = share_of_copies(
                isolation_in_pixels(samples.images[:_COPY_SAMPLES], train), unseen
            )
        return scores
