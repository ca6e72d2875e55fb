"""A run in one process: its rounds, and in which order it saves, draws and evaluates."""

from __future__ import annotations

import hashlib
import json
import math
import os
import time
from collections.abc import Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import torch

from dance.base.files import plain, write_atomic
from dance.data import ImageData
from dance.distributed.exchange import Exchange, SimulatedExchange
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.config import RunConfig
from dance.gan.config.losing import parse_losses
from dance.gan.metrics import NOT_MEASURED, Evaluation, Evaluator, usefulness
from dance.gan.metrics.membership import membership
from dance.gan.metrics.network import BATCH
from dance.gan.metrics.usefulness import MOST_IMAGES
from dance.gan.models.build import doubt
from dance.gan.nodes.node import shown_labels
from dance.gan.nodes.parts import FOLDERS, RunData
from dance.gan.nodes.private_data import is_private
from dance.gan.output import checkpoint
from dance.gan.output.following import Board, OnEvaluation
from dance.gan.output.gallery import Gallery
from dance.gan.output.progress import Progress, say
from dance.gan.output.report import RunWriter, read_metrics
from dance.gan.output.rows import gathered, line, summary
from dance.gan.output.sent import in_words as sent_in_words
from dance.gan.output.sent import sent
from dance.gan.output.trained import about_images
from dance.gan.runner.agreement import RUN
from dance.gan.runner.crew import Crew
from dance.gan.runner.ending import Budget, check_finite, diverged
from dance.gan.runner.regrouping import State, regrouped
from dance.gan.runner.resuming import Start, own_state
from dance.gan.runner.stopping import Stop
from dance.gan.runner.survival import Survival

# Rounds between two questions of all nodes whether the budget is spent, each a message per node.
ASK_EVERY = 10
# From so many rounds on a run ends with a classifier that learns from its images.
_ACCURACY_ROUNDS = 1000
_SHOWN = ("d_loss", "g_loss", "score", "fid", "bytes_sent", "raw_bytes", "link_rate_mbps", "codecs")


class Training:
    """A run in one process: its nodes, the rounds and seconds so far, and at node 0 the writer of files.

    start: the round to continue from; None: from the beginning. session: a name that only the
    processes of this start of the run know.
    """

    def __init__(
        self,
        config: RunConfig,
        exchange: Exchange,
        data: RunData,
        algorithm: Algorithm,
        stop: Stop,
        *,
        start: Start | None,
        session: str,
        crew: Crew | None = None,
    ) -> None:
        self.config = config
        self.exchange = exchange
        self.algorithm = algorithm
        self.parts = data.parts
        self.losses = parse_losses(config) if config.lose else None
        self._away: dict[int, State] = {}  # of simulated nodes that are lost and keep a model of their own
        self.stop = stop
        self.session = session
        self.alone = len(exchange.nodes) == exchange.num_nodes  # all nodes live in this process
        self.done = 0
        # After a recovery nodes may be in different rounds: they ask and evaluate together from this one on.
        self._meets, self._regrouped = 0, False
        self._owes_evaluation = False  # which the recovery has interrupted
        self.saved = 0  # the round of the newest checkpoint, 0: none
        self.common = 0  # the newest that all nodes are known to have saved
        self.seconds = 0.0
        self.title: str = config.algorithm  # of the lines that tell how far it is
        self.interrupted = False
        self.rows: list[dict[str, Any]] = []
        self.reported = self.evaluated = -1  # the rounds of the last rows and of the last evaluation
        self.last: dict[str, Any] = {}  # the newest line of metrics.jsonl
        self.summary: dict[str, Any] = {}
        self.ending = False
        self.drawable = True  # whether node 0 has a generator of this round to evaluate
        self.images = about_images(config, data)
        self.real = data.real
        if start is not None:
            self._restore(start)
        self.budget = Budget(config, exchange)
        self._began = self.done
        # A private run sends nothing twice, and needs every node.
        self.survival = None if crew is None or config.spec.private else Survival(self, crew)
        self._crew = crew
        # Only node 0's process writes the run's folder; the others write their checkpoints into it.
        self.writer: RunWriter | None = None
        self.board: Board | None = None
        self.on_evaluation: OnEvaluation | None = None
        if algorithm.device.type != "cpu":
            who = "all nodes train" if self.alone else f"node {exchange.nodes[0]} trains"
            say(f"{who} on {algorithm.device}")
        if 0 in exchange.nodes:
            self.evaluator = self._evaluator(data.real)
            self.anchor = None if self.evaluator is None else self.evaluator.anchor()
            resume_round = None if start is None else self.done
            with stop.saving():
                self.writer = RunWriter(config.folder, config.to_json(), resume_round=resume_round)
            if config.tensorboard:
                self.board = Board(config.folder / "tensorboard", 0 if start is None else self.done)
            if self.writer.set_aside is not None:
                say(f"the earlier run in {config.folder} is now in {self.writer.set_aside}")
            if start is not None:
                where = config.resume or config.folder
                until = f", until {config.rounds}"
                if self.done >= config.rounds:
                    until = f", which was its last; --rounds {2 * self.done} trains on"
                say(f"resuming {where} after round {self.done}{until}")

    def _evaluator(self, real: ImageData | None) -> Evaluator | None:
        """Returns what scores images, None where that is not possible: the run continues without scores."""
        config = self.config
        if real is None:
            if not is_private(config):  # which has said why
                say(f"no {config.data}/test at the G-Node: images are drawn, score and FID are not measured")
            return None
        if "node-1" in real.class_names:
            say(
                f"data {config.data}: node-1 and other sub-folders count as classes and all images are "
                "divided again; add --partition folders so that each D-Node reads its own"
            )
        try:
            return Evaluator(real, seed=0, num_images=config.evaluate_images, on_training=say)
        except ImportError:  # it takes a minute to install what is missing, and nothing is lost yet
            raise
        except Exception as error:
            say(f"images are drawn, score and FID are not measured: {in_words(error)}")
            return None

    def train(self) -> None:
        """Trains to the end, or until a stop, and writes all files."""
        config = self.config
        # A simulated link without a limit has no rate.
        unlimited = config.simulate and config.links is None
        shown_fields = [name for name in _SHOWN if not (unlimited and name == "link_rate_mbps")]
        shown = Progress(config.rounds, start=self.done, title=self.title, show=self.writer is not None)
        with self.stop.training(), shown as progress:
            if self.done and not self.saved:  # resumed into another folder, which may be all that is kept
                self._save()
            train = partial(self._train_and_end, progress, shown_fields)
            if self.survival is not None:
                self.survival.run(train)
            else:
                train()
                # All wait until node 0 has written: torchrun takes an early end for a failure of the others.
                self.exchange.any(False)
                if self._crew is not None and not self.interrupted:
                    self._crew.end()
            if self.board is not None:
                self.board.close()

    def _train_and_end(self, progress: Progress, shown_fields: Sequence[str]) -> None:
        self._train_on(progress, shown_fields)
        if self.done:
            self._end(trained=self.done > self._began or self._regrouped)
            progress.update(self.done, **self._fresh(shown_fields))

    def _train_on(self, progress: Progress, shown_fields: Sequence[str]) -> None:
        """Trains until the last round, the end of the budget or a stop."""
        config = self.config
        ended = config.simulate and self.budget.is_spent()  # a run that is resumed at its end
        if 0 < self.done == self._meets < config.rounds:
            self._between_rounds()
        while self.done < config.rounds and not ended:
            if not self.stop.may_begin(self.done):
                self.interrupted = True
                break
            ended = self._round()
            passes_mark = self.budget.passes_mark()
            if ended or self.done == config.rounds:
                break
            self._between_rounds(evaluate=passes_mark)
            progress.update(self.done, **self._fresh(shown_fields))

    def _between_rounds(self, *, evaluate: bool = False) -> None:
        """Saves and evaluates, if that is due; what is precious is written before what is slow."""
        if _due(self.done, self.config.checkpoint_every):
            self._save_if_possible()
        if self.done == self._meets:
            evaluate = self._owes_evaluation
        if evaluate or (self.done > self._meets and self._evaluates(self.done)):
            self._evaluate()

    def _evaluates(self, done: int) -> bool:
        return _due(done, self.config.evaluate_every) or done in self.config.evaluate_at

    def continue_with(self, states: Mapping[int, State], joined: frozenset[int], done: int) -> None:
        """Goes on with the nodes that the exchange has now, after `done` rounds; all of them call it.

        states: of this process's nodes. joined: nodes that take a peer's model, or go on with their own.
        """
        states = dict(states)
        if self.config.spec.own_models:
            for node in joined & {*self.exchange.nodes} - states.keys():
                if (saved := own_state(self.config, node, self._digests[node])) is not None:
                    states[node] = saved
        self.algorithm = regrouped(self.algorithm, self.parts, states, joined, done)
        self.done, self.reported, self.ending = done, -1, False
        self._regrouped = self._regrouped or bool(joined)

    def meet_after(self, rounds: int, evaluated: int) -> None:
        """Lets nodes ask and evaluate together again after `rounds`. evaluated: node 0's last evaluation."""
        self._meets = rounds
        self._owes_evaluation = any(map(self._evaluates, range(max(0, evaluated) + 1, rounds + 1)))
        self.budget = Budget(self.config, self.exchange)

    @cached_property
    def _digests(self) -> dict[int, str]:
        """Returns a digest of the images of each local D-Node, by which it knows its checkpoints."""
        parts = zip(self.algorithm.network.all_d_ids, self.parts, strict=True)
        own = {node: part.images.contiguous() for node, part in parts if node in self.exchange.nodes}
        return {node: hashlib.sha256(images.numpy().data).hexdigest() for node, images in own.items()}

    def _fresh(self, names: Sequence[str]) -> dict[str, Any]:
        """Returns the shown fields of an evaluation after this round, if there was one."""
        return {name: self.last.get(name) for name in names} if self.last.get("round") == self.done else {}

    def _end(self, *, trained: bool) -> None:
        """Writes the last files; a run that is resumed at its end writes the same again."""
        self.ending = True
        if self.survival is not None:
            self._check_finite()
            if not self.interrupted:
                self.survival.wait_for_lost()
        self.drawable = self.algorithm.collect(self.done, "stop" if self.interrupted else "end")
        self._save(again=self.algorithm.keeps_collected)
        if made := not self.interrupted and self._made_last():
            self._save(again=True)
        if self.writer is not None:
            with self.stop.saving():
                self._gallery(self.writer).at_end(self.algorithm)
        self._evaluate(again=not trained and not made)
        self._finish()
        self._write_sent()

    def _made_last(self) -> bool:
        """Returns whether node 0 has made something new of what it has; a stop breaks that off."""
        try:
            with self.stop.dropping():
                return self.algorithm.finish(say)
        except KeyboardInterrupt:
            self.interrupted = True
            say("stopped before that was done; --resume begins it again")
            return False

    def _write_sent(self) -> None:
        """Writes what each node of this process has sent; where torchrun started it, prints that, too."""
        values = {node: sent(self.algorithm, node) for node in self.exchange.nodes}
        name = "sent.json" if self.alone else f"sent-{self.exchange.nodes[0]}.json"
        with self.stop.saving():
            write_atomic(self.config.folder / name, (json.dumps(values, indent=2) + "\n").encode())
        if not self.alone and RUN not in os.environ:
            for node, kinds in values.items():
                say(sent_in_words(node, kinds))

    def _round(self) -> bool:
        """Trains a round. Returns whether it is the last: by the budget, or a stop without agreement."""
        began, ended = time.perf_counter(), False
        if isinstance(self.exchange, SimulatedExchange):
            self.exchange.round = self.done
        if self.losses is not None and (lost := self.losses(self.done)) != self.exchange.lost:
            self._go_on_without(lost)
        if self.survival is not None:
            self.survival.begin_round()
        try:
            self.algorithm.round(self.done)
        except NonFiniteError as error:  # of a codec or a gossip, whose message is about packets
            raise self._diverged(self._not_finite() or "messages between nodes", self.done + 1) from error
        self.done += 1
        if self.survival is not None:
            self.survival.end_round()
        if self.done % ASK_EVERY == 0 and self.done > self._meets:
            losses = [self.algorithm.losses(node) for node in self.exchange.nodes]
            if not all(pair is None or math.isfinite(pair[0]) for pair in losses):
                self._check_finite()
            spent = self.budget.is_spent()
            ended = self.exchange.any(spent or self.stop.unanswered)
            if ended and self.budget.limited and not self.alone:  # alone: a resumed run counts equal bytes
                spent = self.exchange.any(spent)
            self.interrupted = ended and not (self.budget.limited and spent)
            self.common = self.saved  # all nodes that have come so far have saved that, too
            if self._crew is not None:
                self._crew.has_trained()
        self.seconds += time.perf_counter() - began
        return ended

    def _go_on_without(self, lost: frozenset[int]) -> None:
        """Trains on with all simulated nodes but `lost`; those that were lost before come back."""
        exchange, algorithm = self.exchange, self.algorithm
        assert isinstance(exchange, SimulatedExchange)
        gone, back = lost - exchange.lost, exchange.lost - lost
        states = {node: algorithm.state(node) for node in algorithm.network.local_nodes}
        if self.config.spec.own_models:
            self._away |= {node: states[node] for node in gone}
            states |= {node: self._away.pop(node) for node in back if node in self._away}
        exchange.lost = lost
        states = {node: state for node, state in states.items() if node not in lost}
        self.continue_with(states, back, self.done)
        for nodes, what in ((gone, "lost"), (back, "back")):
            if nodes:
                there = len(self.algorithm.network.d_ids)
                who = f"node {min(nodes)} is" if len(nodes) == 1 else f"{len(nodes)} nodes are"
                say(f"{who} {what} after round {self.done}; {there} of {self.config.d_nodes} D-Nodes train")

    def _evaluate(self, *, again: bool = False) -> None:
        """Collects the nodes' rows and scores images at node 0. Bytes and seconds of the run leave it out.

        again: takes a line that the run has already written for this round. An evaluation that fails, or that
        a request to stop interrupts, leaves the run as it is.
        """
        if self.reported != self.done:  # all nodes ask alike
            if not self.ending:
                if self.survival is not None:
                    self._check_finite()
                self.drawable = self.algorithm.collect(self.done, "preview")
            known = {row["node"]: row for row in self.rows if row["node"] in self.exchange.lost}
            known |= {row["node"]: row for row in gathered(self.algorithm, self.done)}
            self.rows = [known[node] for node in sorted(known)]
            self.reported = self.done
        if self.writer is None or self.evaluated == self.done:
            return
        written = read_metrics(self.config.folder / "metrics.jsonl") if again else []
        if written and written[-1]["round"] == self.done:
            self.last, self.evaluated = written[-1], self.done
            return
        if self.drawable:
            with self.stop.saving():
                self._gallery(self.writer).at_evaluation(self.algorithm, self.done)
        self.last = self._line(NOT_MEASURED, NOT_MEASURED)
        if self.interrupted:  # the process may be killed next
            self._finish()
        try:
            with self.stop.dropping():
                evaluation = self._judged(raw=False)
                raw = self._judged(raw=True) if self.algorithm.has_raw else evaluation
        except KeyboardInterrupt:
            if self.ending:
                self.interrupted = True
                say(f"the images after round {self.done} were not evaluated")
            return
        except NonFiniteError as error:
            raise self._diverged(self._not_finite() or "generated images", self.done) from error
        except Exception as error:
            self.last["evaluation_error"] = in_words(error)
            say(f"the evaluation after round {self.done} failed, training goes on: {in_words(error)}")
        else:
            self.last = self._line(evaluation, raw)
            self.last |= self._accuracy()
        self.writer.metrics(self.last)
        self.evaluated = self.done
        shown = plain(self.last)
        if self.board is not None:
            self.board.add(shown, self.writer.picture(self.done))
        if self.on_evaluation is not None:
            self.on_evaluation(shown)

    def _gallery(self, writer: RunWriter) -> Gallery:
        return Gallery(writer=writer, class_names=self.images["class_names"], real=self.real)

    def _line(self, evaluation: Evaluation, raw: Evaluation) -> dict[str, Any]:
        """Returns a line of metrics.jsonl from the newest rows."""
        values = line(self.rows, self.config, evaluation)
        values |= {"fid_real": self.anchor, "fid_raw": raw.fid, "score_raw": raw.score}
        values |= self.algorithm.metrics()
        values |= {"round": self.done, "wall_s": round(self.seconds, 3)}
        if self.config.simulate:
            values["virtual_s"] = max(self.exchange.elapsed_s(node) for node in self.exchange.nodes)
        return values

    def _accuracy(self) -> dict[str, float]:
        """Returns, at the end, what a classifier that learned from generated images knows of real ones."""
        wanted, private = self.config.evaluate_accuracy, self.config.spec.private
        wanted = wanted if wanted != "auto" else "on" if self.done >= _ACCURACY_ROUNDS or private else "off"
        if not self.ending or wanted == "off" or self.evaluator is None or self.real is None:
            return {}
        try:
            with self.stop.dropping():
                images = self.algorithm.sample(2 * MOST_IMAGES)  # of which some classes may be rare
                labels = self.evaluator.labelled(images)  # those of a run without labels are the classifier's
                if labels is None:
                    return {}
                if self.config.conditional:
                    labels = shown_labels(len(images), self.config.num_classes)
                found = usefulness(images, labels, self.real)
                values = {"accuracy": found.generated, "accuracy_real": found.real}
                # Under "folders" node 0 has none of the images that were learned from.
                told = (
                    None if self.config.partition == FOLDERS else membership(images[:MOST_IMAGES], self.real)
                )
                return values if told is None else {**values, "membership": told}
        except KeyboardInterrupt:
            self.interrupted = True
        except Exception as error:  # the run's other figures stand
            say(f"the accuracy was not measured: {in_words(error)}")
        return {}

    def _judged(self, *, raw: bool) -> Evaluation:
        """Evaluates the images of the averaged generator, or of the raw one."""
        if self.evaluator is None or not self.drawable:
            return NOT_MEASURED
        images = self.algorithm.sample(self.config.evaluate_images, raw=raw)
        batches = iter(torch.split(images, BATCH))
        return self.evaluator.evaluate(lambda _: next(batches))

    def _save_if_possible(self) -> None:
        """Saves; a full disk ends no training, which may last until there is room again."""
        try:
            self._save()
        except DanceError as error:
            if isinstance(error, (NonFiniteError, PeerError)):
                raise
            say(f"no checkpoint of round {self.done}: {error}; training goes on")

    def _save(self, *, again: bool = False) -> None:
        """Writes the checkpoint of this round, once unless `again`.

        Raises NonFiniteError if training has diverged.
        """
        if self.saved == self.done and not again:
            return
        self._check_finite()
        with self.stop.saving():
            here = self.algorithm.network.local_nodes
            for node in sorted(here):
                tensors, meta = self.algorithm.state(node)
                traffic = self.exchange.counts.state_dict()
                column = traffic["columns"].index("node")
                traffic["rows"] = [row for row in traffic["rows"] if row[column] == node]
                head = {"seconds": self.seconds, "traffic": traffic, "algorithm": meta}
                head |= {"config": self.config.to_json(), "session": self.session}
                head["images"] = self.images
                if self.config.spec.own_models and node in self._digests:
                    head["data"] = self._digests[node]
                head["job"] = os.environ.get("TORCHELASTIC_RUN_ID")
                head["links"] = self.exchange.links.state_dict(node)
                if isinstance(self.exchange, SimulatedExchange):
                    head["clock"] = self.exchange.state_dict()
                common = None if self.alone else self.common
                folder, num_nodes = self.config.folder / "checkpoints", self.exchange.num_nodes
                num_nodes -= len(self.exchange.lost)
                checkpoint.save(
                    folder,
                    node,
                    tensors,
                    head,
                    round=self.done,
                    num_nodes=num_nodes,
                    common=common,
                    together=self.alone,
                )
        self.saved = self.done

    def _check_finite(self) -> None:
        if (what := self._not_finite()) is not None:
            raise self._diverged(what, self.done)

    def _not_finite(self) -> str | None:
        """Returns what is no longer finite at the nodes of this process, in words, or None."""
        found = (check_finite(self.algorithm.state(node)[0]) for node in self.algorithm.network.local_nodes)
        return next((what for what in found if what is not None), None)

    def _diverged(self, what: str, done: int) -> NonFiniteError:
        return diverged(what, self.config, done, self.saved)

    def _restore(self, start: Start) -> None:
        """Takes over the state of a checkpoint; nodes that have no part in it join with a peer's."""
        traffic: dict[str, Any] = {"columns": [], "rows": []}
        states: dict[int, State] = {}
        folder, here = start.folder, {*self.exchange.nodes} - start.joined
        if self.alone:
            if self.losses is not None and isinstance(self.exchange, SimulatedExchange):
                self.exchange.lost = self.losses(checkpoint.round_of(folder))
            here &= checkpoint.nodes_of(folder)
        for node in sorted(here - self.exchange.lost):
            saved = checkpoint.load(folder, node)
            states[node] = saved.tensors, saved.meta["algorithm"]
            traffic["columns"] = saved.meta["traffic"]["columns"]
            traffic["rows"] += saved.meta["traffic"]["rows"]
            self.exchange.links.load_state_dict(saved.meta["links"])
            self.done, self.seconds = saved.round, saved.meta["seconds"]
            if folder.resolve().is_relative_to(self.config.folder.resolve()):
                self.saved = self.common = self.done
            clock = saved.meta.get("clock", {"clock_s": ()})
            same = len(clock["clock_s"]) == self.exchange.num_nodes
            if isinstance(self.exchange, SimulatedExchange) and same:
                self.exchange.load_state_dict(clock)
        self.exchange.counts.load_state_dict(traffic)
        new = {*self.exchange.nodes} - states.keys() - self.exchange.lost if self.alone else start.joined
        self.done = checkpoint.round_of(folder)
        if new or self.exchange.lost:
            self.continue_with(states, frozenset(new), self.done)
            return
        for node, state in states.items():
            self.algorithm.restore(node, *state)

    def _finish(self) -> None:
        """Writes curves.png and summary.json at node 0."""
        if self.writer is not None:
            with self.stop.saving():
                self.summary = summary(self.config, self.last, self.interrupted)
                self.summary["lost_nodes"] = sorted(self.exchange.lost)
                if self.real is not None and self.real.class_names:
                    self.summary["class_names"] = list(self.real.class_names)
                self.writer.summary(self.summary)
                self.writer.curves()


def introduce(config: RunConfig, exchange: Exchange, data: RunData) -> None:
    """Says which images were read, and what may go wrong with them, before networks for them are built."""
    warning = doubt(config, data.parts[0].shape[1:]) if 0 in exchange.nodes else None
    for text in (*data.lines, *([warning] if warning else [])):
        say(text)


def _due(done: int, every: int) -> bool:
    return every > 0 and done % every == 0


def in_words(error: Exception) -> str:
    """Returns the error of any library as one line."""
    return f"{type(error).__name__}: {error}".strip(": ").splitlines()[0]
