"""`RunFolder`: evaluates node 0's generator and writes the results, for network runs and offline ones."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from dance.base.files import plain, write_atomic
from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError
from dance.gan.algorithms.base import Evaluated
from dance.gan.config import RunConfig
from dance.gan.metrics import Evaluation, Evaluator, usefulness
from dance.gan.metrics.network import BATCH
from dance.gan.metrics.usefulness import MOST_IMAGES, membership
from dance.gan.models.torch_defaults import rng, seeded
from dance.gan.nodes.node import shown_labels
from dance.gan.nodes.node_data import FOLDERS
from dance.gan.output import collapse
from dance.gan.output.following import Board, OnEvaluation
from dance.gan.output.pictures import are_points, beside_png, column_names, columns_for, scatter_png
from dance.gan.output.progress import say
from dance.gan.output.report import RunWriter, write_file
from dance.gan.output.rows import scores
from dance.gan.output.trained import in_words

_ACCURACY_ROUNDS = 1000  # from which a run ends with a classifier trained on its samples
_IMAGES, _POINTS = 100, 2000  # in samples.png
_ROWS = 8  # beside real images
# Fields of metrics.jsonl that summary.json has under other names, or leaves out.
_NOT_SUMMARISED = {"round", "wall_s", "bytes_sent_by_node", "d_loss", "g_loss", "link_rate_mbps", "entropy"}
STEPS = 10  # from one image of an interpolation to the other


class Guard(Protocol):
    """Says how a request to stop affects a block: `saving` is finished, `dropping` is interrupted."""

    def saving(self) -> AbstractContextManager[None]: ...

    def dropping(self) -> AbstractContextManager[None]: ...


class RunFolder(RunWriter):
    """The pictures, metrics and summary of a run; only the process of node 0 has one.

    images: from `about_images`. scored, shown: the real images to compare with, and to show in pictures.
    `last` is the newest line of metrics.jsonl and `evaluated` its round; `stopped` says that a stop has
    interrupted the last evaluation.
    """

    def __init__(
        self,
        config: RunConfig,
        images: Mapping[str, Any],
        guard: Guard,
        *,
        scored: ImageData | None,
        shown: ImageData | None,
        resume_round: int | None,
    ) -> None:
        self.config, self.images, self.guard = config, images, guard
        self.scored, self.shown = scored, shown
        self.evaluator = None if scored is None else _evaluator(config, scored)
        self.fid_real = None if self.evaluator is None else self.evaluator.anchor()
        self.evaluation: Evaluation | None = None
        self.last: dict[str, Any] = {}
        self.evaluated, self.stopped = -1, False
        self.on_evaluation: OnEvaluation | None = None
        with guard.saving():
            super().__init__(config.folder, config.to_json(), resume_round)
        self.board = Board(self.out / "tensorboard", resume_round or 0) if config.tensorboard else None
        if self.set_aside is not None:
            say(f"the earlier run in {self.out} is now in {self.set_aside}")

    def evaluate(self, generator: Evaluated | None, line: Mapping[str, Any], *, final: bool = False) -> None:
        """Samples and scores the generator, if there is one, and appends `line` with the scores.

        A failure is reported, and a stop drops the evaluation; only NonFiniteError is raised.
        """
        done, self.last = line["round"], dict(line)
        if generator is not None:
            with self.guard.saving():
                self.last["variety"] = collapse.variety(self._draw_beside_real(generator, done))
        try:
            if generator is not None and self.evaluator is not None:
                with self.guard.dropping():
                    averaged = self._score(self.evaluator, generator, raw=False)
                    raw = self._score(self.evaluator, generator, raw=True) if generator.has_raw else averaged
                self.evaluation = averaged
                self.last |= scores(averaged, raw, self.fid_real)
                if doubt := self.evaluator.doubt(averaged):
                    self.last["fid_doubt"] = doubt
                self.last |= self._accuracy(self.evaluator, generator, done) if final else {}
        except KeyboardInterrupt:
            if final:
                self.stopped = True
                say(f"the images after round {done} were not evaluated")
            return
        except NonFiniteError:
            raise
        except Exception as error:
            self.last["evaluation_error"] = in_words(error)
            say(f"the evaluation after round {done} failed, the run continues: {in_words(error)}")
        if generator is not None and "evaluation_error" not in self.last:
            with self.guard.saving():
                self._watch(generator, final=final)
        self.metrics(self.last)
        self.evaluated = done
        if self.board is not None:
            self.board.add(plain(self.last), self._picture(done))
        if self.on_evaluation is not None:
            self.on_evaluation(plain(self.last))

    def end(
        self, generator: Evaluated, line: Mapping[str, Any], about: Mapping[str, Any], *, reuse: bool = False
    ) -> dict[str, Any]:
        """Writes the last pictures, evaluation and summary, and returns the summary.

        about: further fields of the summary, "interrupted" among them. reuse: the generator is unchanged, so
        an existing line of metrics for this round is kept.
        """
        with self.guard.saving():
            self._draw_samples(generator)
        if reuse and (written := self.lines()) and written[-1]["round"] == line["round"]:
            self.last, self.evaluated = written[-1], line["round"]
        if self.evaluated != line["round"]:
            if about["interrupted"]:  # the process may be killed during the evaluation
                self._summarise(line, about)
            self.evaluate(generator, line, final=True)
        return self._summarise(self.last, about)

    def _summarise(self, line: Mapping[str, Any], about: Mapping[str, Any]) -> dict[str, Any]:
        config = self.config
        values: dict[str, Any] = {name: getattr(config, name) for name in ("algorithm", "data", "partition")}
        values |= {"nodes": config.num_nodes, "rounds": line["round"], "seconds": line["wall_s"]}
        values |= {name: value for name, value in line.items() if name not in _NOT_SUMMARISED}
        values |= {"seed": config.seed, **about, "interrupted": about["interrupted"] or self.stopped}
        if self.shown is not None and self.shown.class_names:
            values["class_names"] = list(self.shown.class_names)
        with self.guard.saving():
            self.summary(values)
            if "missing" not in about:  # an offline merge has no rounds to plot
                self.curves()
        return values

    def _watch(self, generator: Evaluated, *, final: bool) -> None:
        """Notes in `last` if the generator has collapsed, and keeps it if it is the best so far."""
        done, real = self.last["round"], self._real(_IMAGES)
        earlier = [line for line in self.lines() if line["round"] < done]
        if how := collapse.collapse(self.last, earlier, None if real is None else collapse.variety(real)):
            self.last["collapsed"] = how
            if not final and not (earlier and "collapsed" in earlier[-1]):
                say(f"the generator has collapsed after round {done}: {how}; {collapse.remedy(self.out)}")
        elif collapse.is_best(self.last, earlier) and not self.config.spec.private:  # which trains once
            try:
                meta = {"config": self.config.to_json(), "images": self.images}
                collapse.keep(self.out, generator.state_dict(), meta, done)
            except DanceError as error:  # a full disk
                say(f"the best generator so far is not kept: {error}")

    def _score(self, evaluator: Evaluator, generator: Evaluated, *, raw: bool) -> Evaluation:
        batches = iter(torch.split(generator.sample(evaluator.num_images, raw=raw), BATCH))
        return evaluator.evaluate(lambda _: next(batches))

    def _accuracy(self, evaluator: Evaluator, generator: Evaluated, done: int) -> dict[str, float]:
        """Returns the test accuracy of a classifier trained on samples, and the membership test."""
        config, real = self.config, self.scored
        auto = config.evaluate_accuracy == "auto" and (done >= _ACCURACY_ROUNDS or config.spec.one_round)
        if real is None or not (auto or config.evaluate_accuracy == "on"):
            return {}
        try:
            with self.guard.dropping():
                images = generator.sample(2 * MOST_IMAGES)  # of which some classes may be rare
                if (labels := evaluator.labelled(images)) is None:
                    return {}
                if config.conditional:
                    labels = shown_labels(len(images), config.num_classes)
                found = usefulness(images, labels, real)
                values = {"accuracy": found.generated, "accuracy_real": found.real}
                # Under "folders" node 0 has none of the training images.
                attack = None if config.partition == FOLDERS else membership(images[:MOST_IMAGES], real)
                return values if attack is None else {**values, "membership": attack}
        except KeyboardInterrupt:
            self.stopped = True
        except Exception as error:  # the run's other metrics remain valid
            say(f"the accuracy was not measured: {in_words(error)}")
        return {}

    def _picture(self, done: int) -> Path:
        return self.out / "pictures" / f"round-{done:08d}.png"

    def _real(self, count: int) -> Tensor | None:
        by_class = bool(self.images["class_names"])
        return None if self.shown is None else real_images(self.shown, count, by_class=by_class)

    def _draw_beside_real(self, generator: Evaluated, done: int) -> Tensor:
        """Writes latest.png, and a copy of it in pictures/. Returns the generated images."""
        names, title = self.images["class_names"], f"generated, after round {done}"
        if are_points(self.images["shape"]):
            images = generator.sample(_POINTS)
            data = scatter_png(images, self._real(_POINTS), f"{title} (grey: real)")
        else:
            columns = columns_for(len(names))
            images = generator.sample(columns * _ROWS)
            data = beside_png(images, self._real(len(images)), title, columns, column_names(names))
        write_file(self._picture(done), data)
        write_atomic(self.out / "latest.png", data)
        return images

    def _draw_samples(self, generator: Evaluated) -> None:
        """Writes samples.png, real.png and interpolation.png."""
        names, points = self.images["class_names"], are_points(self.images["shape"])
        columns = columns_for(len(names), about=10)
        count = _POINTS if points else _IMAGES // columns * columns
        for name, images in (("samples.png", generator.sample(count)), ("real.png", self._real(count))):
            if images is not None:
                self.samples(images, name, columns, column_names(names))
        if not points:
            rows = interpolated(generator.module(), self.config.seed, len(names))
            self.samples(rows, "interpolation.png", STEPS)


def _evaluator(config: RunConfig, real: ImageData) -> Evaluator | None:
    """Returns the evaluator; None if it cannot be built, and the run continues without scores."""
    if "node-1" in real.class_names:
        say(
            f"data {config.data}: node-1 and other sub-folders count as classes and all images are "
            "divided again; add --partition folders so that each D-Node reads its own"
        )
    try:
        return Evaluator(real, num_images=config.evaluate_images, on_training=say)
    except ImportError:  # it takes a minute to install what is missing, and nothing is lost yet
        raise
    except Exception as error:
        say(f"images are drawn, score and FID are not measured: {in_words(error)}")
        return None


def real_images(data: ImageData, num_images: int, *, by_class: bool) -> Tensor:
    """Returns real images, the same in each call; by_class: of the classes 0, 1, ..., 0, 1, ... in turn."""
    order = torch.randperm(len(data.test_images), generator=rng(0, 0, 0, "real", "picture"))
    if by_class and data.test_labels is not None:
        labels = data.test_labels[order]
        places = [order[labels == number] for number in range(data.num_classes)]
        if all(map(len, places)):
            turns = [(k % data.num_classes, k // data.num_classes) for k in range(num_images)]
            order = torch.stack([places[number][turn % len(places[number])] for number, turn in turns])
    return data.test_images[order[:num_images]]


def interpolated(module: nn.Module, seed: int, num_classes: int) -> Tensor:
    """Returns rows of spherical interpolations between two noise vectors; a row keeps its class or expert."""
    rows = columns_for(num_classes)
    size = int(module.noise_size)  # type: ignore[arg-type]
    latent = int(getattr(module, "latent", size))
    both = torch.randn(2, rows, 1, size, generator=rng(seed, 0, 0, "noise", "interpolation"))
    (first, last), noise = both[..., :latent], both[0].repeat(1, STEPS, 1)
    share = torch.linspace(0, 1, STEPS).view(1, -1, 1)
    angle = torch.cosine_similarity(first, last, -1).acos().unsqueeze(-1).clamp_min(1e-4)
    noise[..., :latent] = (((1 - share) * angle).sin() * first + (share * angle).sin() * last) / angle.sin()
    given = [noise.flatten(0, 1)]
    if num_classes:
        given.append((torch.arange(rows) % num_classes).repeat_interleave(STEPS))
    with torch.no_grad(), seeded(seed):
        images: Tensor = module(*given)
    return images
