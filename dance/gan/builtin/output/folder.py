"""`RunFolder`: evaluates node 0's generator and writes the results, for network runs and offline ones.

The raw generator is the one without the moving average of its weights. A request to stop arrives as
KeyboardInterrupt inside `stop.allow_interruption()`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dance.base.files import to_json_value, write_atomic, write_file, write_private_file
from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import hide_data, make_placeholder
from dance.gan.builtin.data.labels import cycle_labels
from dance.gan.builtin.data.node_data import FOLDERS
from dance.gan.builtin.output import collapse
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.report import RunWriter
from dance.gan.builtin.output.rows import scores
from dance.gan.builtin.output.trained import describe_error
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop
from dance.gan.common.pictures import are_points, beside_png, column_names, columns_for, scatter_png
from dance.gan.common.settings import PRIVATE
from dance.gan.common.torch_defaults import rng, seeded
from dance.gan.scores.classifier import Classifier
from dance.gan.scores.distances import measure_real_fid
from dance.gan.scores.scorer import Evaluation, Scorer
from dance.gan.scores.usefulness import MAX_TRAIN_IMAGES, membership, usefulness

_ACCURACY_ROUNDS = 1000  # from which a run ends with a classifier trained on its samples
_IMAGES = 100  # in samples.png
_POINTS = 2000  # likewise, for data in the plane
_BATCH_SIZE = 1000  # images that are summarized together
_ROWS = 8  # beside real images
# Fields of metrics.jsonl that summary.json has under other names, or leaves out.
_NOT_SUMMARISED = {"round", "wall_s", "bytes_sent_by_node", "d_loss", "g_loss", "link_rate_mbps", "entropy"}
STEPS = 10  # from one image of an interpolation to the other


class RunFolder(RunWriter):
    """The pictures, metrics and summary of a run; only the process of node 0 has one.

    images: from `describe_images`. scored, shown: the real images to compare with, and to show in pictures.
    `last_line` is the newest line of metrics.jsonl and `evaluated_round` its round; `stopped` says that a
    stop has interrupted the last evaluation.
    """

    def __init__(
        self,
        config: RunConfig,
        images: Mapping[str, Any],
        stop: Stop,
        *,
        scored: ImageData | None,
        shown: ImageData | None,
        resumes: bool,
    ) -> None:
        self.config = config
        self.image_meta = images
        self.stop = stop
        self.score_data = scored
        self.picture_data = shown
        self.classifier = None if scored is None else _load_classifier(scored)
        self.fid_real = None
        if scored is not None and self.classifier is not None:
            self._real = Scorer(self.classifier).summarize(torch.split(scored.test_images, _BATCH_SIZE))
            self.fid_real = measure_real_fid(self._real.features)
        self.evaluation: Evaluation | None = None
        self.last_line: dict[str, Any] = {}
        self.evaluated_round = -1
        self.stopped = False
        self.on_evaluation: OnEvaluation | None = None
        with stop.saving():
            super().__init__(config.folder, config.to_json(), resumes=resumes)
        if self.set_aside is not None:
            say(f"the earlier run in {self.out} is now in {self.set_aside}")

    def evaluate(
        self, generator: FinishedGenerator | None, line: Mapping[str, Any], *, final: bool = False
    ) -> None:
        """Samples and scores the generator, if there is one, and appends `line` with the scores.

        A failure is reported, and a stop drops the evaluation; only NonFiniteError is raised.
        """
        rounds_done = line["round"]
        self.last_line = dict(line)
        if generator is not None:
            with self.stop.saving():
                samples = self._draw_latest(generator, rounds_done)
                self.last_line["variety"] = collapse.variety(samples)
        try:
            if generator is not None and self.classifier is not None:
                self._add_scores(self.classifier, generator)
                if final:
                    self.last_line |= self._measure_accuracy(self.classifier, generator, rounds_done)
        except KeyboardInterrupt:
            if final:
                self.stopped = True
                say(f"the images after round {rounds_done} were not evaluated")
            return
        except NonFiniteError:
            raise
        except Exception as error:
            self.last_line["evaluation_error"] = describe_error(error)
            say(
                f"the evaluation after round {rounds_done} failed, the run continues: {describe_error(error)}"
            )
        if generator is not None and "evaluation_error" not in self.last_line:
            with self.stop.saving():
                self._check_collapse(generator, final=final)
        self.metrics(self.last_line)
        self.evaluated_round = rounds_done
        if self.on_evaluation is not None:
            self.on_evaluation(to_json_value(self.last_line))

    def end(
        self,
        generator: FinishedGenerator,
        line: Mapping[str, Any],
        about: Mapping[str, Any],
        *,
        reuse: bool = False,
    ) -> dict[str, Any]:
        """Writes the last pictures, evaluation and summary, and returns the summary.

        about: further fields of the summary, "interrupted" among them. reuse: the generator is unchanged, so
        an existing line of metrics for this round is kept.
        """
        with self.stop.saving():
            self._draw_samples(generator)
        if reuse:
            history = self.lines()
            if history and history[-1]["round"] == line["round"]:
                self.last_line = history[-1]
                self.evaluated_round = line["round"]
        if self.evaluated_round != line["round"]:
            if about["interrupted"]:  # the process may be killed during the evaluation
                self._summarise(line, about)
            self.evaluate(generator, line, final=True)
        return self._summarise(self.last_line, about)

    def _summarise(self, line: Mapping[str, Any], extra_fields: Mapping[str, Any]) -> dict[str, Any]:
        """Writes summary.json and the curves, and returns the summary."""
        config = self.config
        summary: dict[str, Any] = {
            "algorithm": config.algorithm,
            "data": make_placeholder(config.data),
            "partition": config.partition,
            "nodes": config.num_nodes,
            "rounds": line["round"],
            "seconds": line["wall_s"],
        }
        summary |= {name: value for name, value in line.items() if name not in _NOT_SUMMARISED}
        summary |= {
            "seed": config.seed,
            **extra_fields,
            "interrupted": extra_fields["interrupted"] or self.stopped,
        }
        if self.picture_data is not None and self.picture_data.class_names:
            summary["class_names"] = list(self.picture_data.class_names)
        with self.stop.saving():
            self.summary(summary)
            is_offline = "missing" in extra_fields  # only an offline merge has this field
            if not is_offline:  # it has no rounds to plot
                self.curves()
        return summary

    def _check_collapse(self, generator: FinishedGenerator, *, final: bool) -> None:
        """Notes in `last_line` if the generator has collapsed, and keeps it if it is the best so far."""
        rounds_done = self.last_line["round"]
        real_batch = self._pick_real_images(_IMAGES)
        history = [line for line in self.lines() if line["round"] < rounds_done]
        real_variety = None if real_batch is None else collapse.variety(real_batch)
        symptom = collapse.collapse(self.last_line, history, real_variety)
        if symptom is not None:
            self.last_line["collapsed"] = symptom
            was_reported = bool(history) and "collapsed" in history[-1]
            if not final and not was_reported:
                remedy = collapse.remedy(self.out)
                say(f"the generator has collapsed after round {rounds_done}: {symptom}; {remedy}")
        elif collapse.is_best(self.last_line, history) and not self.config.is_private:  # which trains once
            try:
                meta = {"config": hide_data(self.config.to_json(), self.out), "images": self.image_meta}
                collapse.keep(self.out, generator.tensors, meta, rounds_done)
            except DanceError as error:  # a full disk
                say(f"the best generator so far is not kept: {error}")

    def _add_scores(self, classifier: Classifier, generator: FinishedGenerator) -> None:
        """Adds the scores of the generator and of its raw version to `last_line`, with any caveat."""
        scorer = Scorer(classifier)
        with self.stop.allow_interruption():
            evaluation = self._score(scorer, generator, raw=False)
            raw_evaluation = self._score(scorer, generator, raw=True) if generator.has_raw else evaluation
        self.evaluation = evaluation
        self.last_line |= scores(evaluation, raw_evaluation, self.fid_real)
        if doubt := classifier.doubt(evaluation.num_images):
            self.last_line["fid_doubt"] = doubt

    def _score(self, scorer: Scorer, generator: FinishedGenerator, *, raw: bool) -> Evaluation:
        images = generator.sample(self.config.evaluate_images, raw=raw)
        if not images.isfinite().all():
            raise NonFiniteError("the generated images hold NaN or infinity: training has diverged")
        return scorer.score(self._real, scorer.summarize(torch.split(images, _BATCH_SIZE)))

    def _measure_accuracy(
        self, classifier: Classifier, generator: FinishedGenerator, rounds_done: int
    ) -> dict[str, float]:
        """Returns the test accuracy of a classifier trained on samples, and the membership test."""
        config = self.config
        real_data = self.score_data
        is_trained = rounds_done >= _ACCURACY_ROUNDS or config.algorithm in ("gaussians", "moments")
        is_due = config.evaluate_accuracy == "auto" and is_trained
        if real_data is None or not (is_due or config.evaluate_accuracy == "on"):
            return {}
        try:
            with self.stop.allow_interruption():
                images = generator.sample(2 * MAX_TRAIN_IMAGES)  # of which some classes may be rare
                labels = classifier.predict(images)
                if labels is None:
                    return {}
                if config.conditional:
                    labels = cycle_labels(len(images), config.num_classes)
                accuracies = usefulness(images, labels, real_data)
                values = {"accuracy": accuracies.generated, "accuracy_real": accuracies.real}
                # Under "folders" node 0 has none of the training images.
                if config.partition != FOLDERS:
                    attack_score = membership(images[:MAX_TRAIN_IMAGES], real_data)
                    if attack_score is not None:
                        values["membership"] = attack_score
                return values
        except KeyboardInterrupt:
            self.stopped = True
        except Exception as error:  # the run's other metrics remain valid
            say(f"the accuracy was not measured: {describe_error(error)}")
        return {}

    def _picture_path(self, rounds_done: int) -> Path:
        return self.out / "pictures" / f"round-{rounds_done:08d}.png"

    def _pick_real_images(self, count: int) -> Tensor | None:
        if self.picture_data is None:
            return None
        return real_images(self.picture_data, count, by_class=bool(self.image_meta["class_names"]))

    def _draw_latest(self, generator: FinishedGenerator, rounds_done: int) -> Tensor:
        """Writes latest.png, a copy in pictures/, and one beside real images. Returns the generated ones."""
        names = self.image_meta["class_names"]
        title = f"generated, after round {rounds_done}"
        columns = columns_for(len(names))
        is_scatter_plot = are_points(self.image_meta["shape"])
        images = generator.sample(_POINTS if is_scatter_plot else columns * _ROWS)

        def draw(real_batch: Tensor | None) -> bytes:
            if is_scatter_plot:
                return scatter_png(
                    images, real_batch, title if real_batch is None else f"{title} (grey: real)"
                )
            return beside_png(images, real_batch, title, columns, column_names(names))

        data = draw(None)
        write_file(self._picture_path(rounds_done), data)
        write_atomic(self.out / "latest.png", data)
        if self.picture_data is not None:
            write_private_file(self.out / PRIVATE / "latest.png", draw(self._pick_real_images(len(images))))
        return images

    def _draw_samples(self, generator: FinishedGenerator) -> None:
        """Writes samples.png, private/real.png and interpolation.png."""
        names = self.image_meta["class_names"]
        is_scatter_plot = are_points(self.image_meta["shape"])
        columns = columns_for(len(names), about=10)
        count = _POINTS if is_scatter_plot else _IMAGES // columns * columns
        self.samples(generator.sample(count), "samples.png", columns, column_names(names))
        real_batch = self._pick_real_images(count)
        if real_batch is not None:
            self.samples(real_batch, f"{PRIVATE}/real.png", columns, column_names(names))
        if not is_scatter_plot:
            rows = interpolate(generator.module(), self.config.seed, len(names))
            self.samples(rows, "interpolation.png", STEPS)


def _load_classifier(real: ImageData) -> Classifier | None:
    """Returns None if it cannot be built, and the run continues without scores."""
    try:
        return Classifier(real, on_training=say)
    except ImportError:  # it takes a minute to install what is missing, and nothing is lost yet
        raise
    except Exception as error:
        say(f"images are drawn, score and FID are not measured: {describe_error(error)}")
        return None


def real_images(data: ImageData, num_images: int, *, by_class: bool) -> Tensor:
    """Returns real images, the same in each call; by_class: of the classes 0, 1, ..., 0, 1, ... in turn."""
    order = torch.randperm(len(data.test_images), generator=rng(0, 0, 0, "real", "picture"))
    if by_class and data.test_labels is not None:
        labels = data.test_labels[order]
        class_indices = [order[labels == label] for label in range(data.num_classes)]
        if all(len(indices) > 0 for indices in class_indices):
            picks = []
            for position in range(num_images):
                turn, label = divmod(position, data.num_classes)
                indices = class_indices[label]
                picks.append(indices[turn % len(indices)])  # a small class repeats its images
            order = torch.stack(picks)
    return data.test_images[order[:num_images]]


def interpolate(module: nn.Module, seed: int, num_classes: int) -> Tensor:
    """Returns rows of spherical interpolations between two noise vectors; a row keeps its class or expert."""
    rows = columns_for(num_classes)
    noise_size = int(module.noise_size)  # type: ignore[arg-type]
    latent = int(getattr(module, "latent", noise_size))
    endpoints = torch.randn(2, rows, 1, noise_size, generator=rng(seed, 0, 0, "noise", "interpolation"))
    start, end = endpoints[..., :latent]
    # The columns after `latent` choose the class or expert, and keep their values from the start.
    noise = endpoints[0].repeat(1, STEPS, 1)
    t = torch.linspace(0, 1, STEPS).view(1, -1, 1)
    angle = torch.cosine_similarity(start, end, -1).acos().unsqueeze(-1).clamp_min(1e-4)
    noise[..., :latent] = (((1 - t) * angle).sin() * start + (t * angle).sin() * end) / angle.sin()
    inputs = [noise.flatten(0, 1)]
    if num_classes:
        inputs.append((torch.arange(rows) % num_classes).repeat_interleave(STEPS))
    with torch.no_grad(), seeded(seed):
        images: Tensor = module(*inputs)
    return images
