"""`RunFolder`: evaluates node 0's generator and writes the results, for network runs and offline ones.

The raw generator is the one without the moving average of its weights. A request to stop arrives as
KeyboardInterrupt inside `stop.allow_interruption()`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from dance.base.files import to_json_value
from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.data_paths import hide_data, make_placeholder
from dance.gan.builtin.data.labels import cycle_labels
from dance.gan.builtin.data.node_data import FOLDERS
from dance.gan.builtin.output import checkpoint, collapse, files
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.pictures import Pictures
from dance.gan.builtin.output.report import write_report
from dance.gan.builtin.output.rows import scores
from dance.gan.builtin.output.trained import describe_error
from dance.gan.builtin.process import say
from dance.gan.builtin.stopping import Stop
from dance.gan.common.settings import BEST
from dance.gan.scores.classifier import Classifier
from dance.gan.scores.distances import measure_real_fid
from dance.gan.scores.scorer import Evaluation, Scorer
from dance.gan.scores.usefulness import MAX_TRAIN_IMAGES, membership, usefulness

_ACCURACY_ROUNDS = 1000  # from which a run ends with a classifier trained on its samples
_BATCH_SIZE = 1000  # images that are summarized together
# Fields of metrics.jsonl that summary.json has under other names, or leaves out.
_NOT_SUMMARISED = {"round", "wall_s", "bytes_sent_by_node", "d_loss", "g_loss", "link_rate_mbps", "entropy"}


class RunFolder:
    """The pictures, metrics and summary of a run; only the process of node 0 has one.

    images: from `describe_images`. scored, shown: the real images to compare with, and to show in pictures.
    Unless the run ``resumes``, an earlier one is set aside. `last_line` is that of the newest evaluation.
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
        self.evaluation: Evaluation | None = None
        self.fid_real = None
        self.last_line: dict[str, Any] = {}
        self.on_evaluation: OnEvaluation | None = None
        self._evaluated_round = -1
        self._config = config
        self._images = images
        self._stop = stop
        self._data = scored
        self._class_names = () if shown is None else shown.class_names
        self._pictures = Pictures(config.folder, images, shown)
        self._classifier = None if scored is None else _load_classifier(scored)
        if scored is not None and self._classifier is not None:
            self._real = Scorer(self._classifier).summarize(torch.split(scored.test_images, _BATCH_SIZE))
            self.fid_real = measure_real_fid(self._real.features)
        with stop.saving():
            files.claim_folder(config.folder, resumes=resumes)
            files.write_json(config.folder / "config.json", hide_data(config.to_json(), config.folder))

    def continue_after(self, rounds_done: int) -> None:
        files.continue_after(self._config.folder, rounds_done)

    def store(
        self,
        name: str,
        tensors: Mapping[str, torch.Tensor],
        rounds_done: int,
        meta: Mapping[str, Any],
        keep: int = 3,
    ) -> None:
        """Writes a generator into the subfolder ``name``, with what `load_generator` needs to build it."""
        run = self._config.folder
        meta = {"config": hide_data(self._config.to_json(), run), "images": self._images, **meta}
        with self._stop.saving():
            checkpoint.save(run / name, tensors, meta, round=rounds_done, keep=keep)

    def evaluate(
        self, generator: FinishedGenerator | None, line: Mapping[str, Any], *, final: bool = False
    ) -> bool:
        """Samples and scores the generator, if there is one, and appends `line` with the scores.

        Returns False if a stop has dropped the evaluation. Of its failures only NonFiniteError is raised.
        """
        rounds_done = line["round"]
        self.last_line = dict(line)
        if generator is not None:
            with self._stop.saving():
                samples = self._pictures.draw_latest(generator, rounds_done)
            self.last_line["variety"] = collapse.variety(samples)
            try:
                self._add_scores(generator)
                self._check_collapse(generator, final=final)
                if final and self._classifier is not None:
                    with self._stop.allow_interruption():
                        self._add_accuracy(self._classifier, generator)
            except KeyboardInterrupt:
                return False
            except NonFiniteError:
                raise
            except Exception as error:
                self.last_line["evaluation_error"] = cause = describe_error(error)
                say(f"the evaluation after round {rounds_done} failed, the run continues: {cause}")
        files.add_metrics(self._config.folder, self.last_line)
        self._evaluated_round = rounds_done
        if self.on_evaluation is not None:
            self.on_evaluation(to_json_value(self.last_line))
        return True

    def end(
        self,
        generator: FinishedGenerator,
        line: Mapping[str, Any],
        about: Mapping[str, Any],
        *,
        reuse: bool = False,
    ) -> dict[str, Any]:
        """Writes the last pictures, evaluation, summary and report, and returns the summary.

        about: further fields of the summary, "interrupted" among them. reuse: the generator is unchanged, so
        an existing line of metrics for this round is kept.
        """
        run = self._config.folder
        with self._stop.saving():
            self._pictures.draw_last(generator)
        history = files.read_metrics(run / files.METRICS)
        if reuse and history and history[-1]["round"] == line["round"]:
            self.last_line = history[-1]
        elif self._evaluated_round != line["round"] and not self.evaluate(generator, line, final=True):
            say(f"the images after round {line['round']} were not evaluated")
            about = {**about, "interrupted": True}
        summary = self._summarise(self.last_line) | dict(about)
        is_offline = "missing" in about  # Only an offline merge has this field, and it has no rounds to plot.
        with self._stop.saving():
            files.write_json(run / "summary.json", summary)
            write_report(run, summary, [] if is_offline else files.read_metrics(run / files.METRICS))
        return summary

    def _summarise(self, line: Mapping[str, Any]) -> dict[str, Any]:
        config = self._config
        return {
            "algorithm": config.algorithm,
            "data": make_placeholder(config.data),
            "partition": config.partition,
            "nodes": config.num_nodes,
            "rounds": line["round"],
            "seconds": line["wall_s"],
            **{name: value for name, value in line.items() if name not in _NOT_SUMMARISED},
            "seed": config.seed,
            **({"class_names": list(self._class_names)} if self._class_names else {}),
        }

    def _check_collapse(self, generator: FinishedGenerator, *, final: bool) -> None:
        """Notes in `last_line` if the generator has collapsed, and keeps it if it is the best so far."""
        run = self._config.folder
        rounds_done = self.last_line["round"]
        history = [line for line in files.read_metrics(run / files.METRICS) if line["round"] < rounds_done]
        real = self._pictures.real
        symptom = collapse.collapse(self.last_line, history, None if real is None else collapse.variety(real))
        if symptom is not None:
            self.last_line["collapsed"] = symptom
            was_reported = bool(history) and "collapsed" in history[-1]
            if not final and not was_reported:
                remedy = collapse.remedy(run)
                say(f"the generator has collapsed after round {rounds_done}: {symptom}; {remedy}")
        elif collapse.is_best(self.last_line, history) and not self._config.is_private:  # which trains once
            try:
                self.store(BEST, generator.tensors, rounds_done, {}, keep=1)
            except DanceError as error:  # a full disk
                say(f"the best generator so far is not kept: {error}")

    def _add_scores(self, generator: FinishedGenerator) -> None:
        """Adds the scores of the generator and of its raw version to `last_line`, with any caveat."""
        classifier = self._classifier
        if classifier is None:
            return
        with self._stop.allow_interruption():
            scorer = Scorer(classifier)
            evaluation = scorer.score(self._real, scorer.summarize(self._draw_batches(generator, raw=False)))
            raw = evaluation
            if generator.has_raw:  # It gets no KID, which would take most of the time.
                features = torch.cat([classifier.extract(x) for x in self._draw_batches(generator, raw=True)])
                raw = Evaluation(**classifier.measure(self._real.features, features))
            self.evaluation = evaluation
            self.last_line |= scores(evaluation, raw, self.fid_real)
            if doubt := classifier.doubt(evaluation.num_images):
                self.last_line["fid_doubt"] = doubt

    def _draw_batches(self, generator: FinishedGenerator, *, raw: bool) -> Sequence[torch.Tensor]:
        images = generator.sample(self._config.evaluate_images, raw=raw)
        if not images.isfinite().all():
            raise NonFiniteError("the generated images hold NaN or infinity: training has diverged")
        return torch.split(images, _BATCH_SIZE)

    def _add_accuracy(self, classifier: Classifier, generator: FinishedGenerator) -> None:
        """Adds the test accuracy of a classifier trained on samples, and the membership test."""
        config = self._config
        is_fitted = config.algorithm in ("gaussians", "moments")
        is_due = config.evaluate_accuracy == "auto" and (
            is_fitted or self.last_line["round"] >= _ACCURACY_ROUNDS
        )
        if self._data is None or not (is_due or config.evaluate_accuracy == "on"):
            return
        images = generator.sample(2 * MAX_TRAIN_IMAGES)  # of which some classes may be rare
        labels = classifier.predict(images)
        if labels is None:
            return
        if config.conditional:
            labels = cycle_labels(len(images), config.num_classes)
        accuracies = usefulness(images, labels, self._data)
        self.last_line |= {"accuracy": accuracies.generated, "accuracy_real": accuracies.real}
        if config.partition != FOLDERS:  # Under "folders" node 0 has none of the training images.
            attack_score = membership(images[:MAX_TRAIN_IMAGES], self._data)
            if attack_score is not None:
                self.last_line["membership"] = attack_score


def _load_classifier(real: ImageData) -> Classifier | None:
    """Returns None if it cannot be built, and the run continues without scores."""
    try:
        return Classifier(real, on_training=say)
    except ImportError:  # it takes a minute to install what is missing, and nothing is lost yet
        raise
    except Exception as error:
        say(f"images are drawn, score and FID are not measured: {describe_error(error)}")
        return None
