"""The training loop of one process: round, save, evaluate, stop.

The algorithm computes the rounds, and the exchange delivers their messages. `exchange.any(flag)` is a
collective "or" over all nodes. For an evaluation each node sends a row of its metrics to node 0, which writes
the run's folder. If nodes are processes, a `GanReplica` calls the loop again after one was lost or has
joined.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from dance.base.progress import Progress
from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.builtin.algorithms.base import Algorithm
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.process import say
from dance.gan.builtin.nodes.network import HUB
from dance.gan.builtin.nodes.node_data import RunData, is_private
from dance.gan.builtin.output.commands import RUN
from dance.gan.builtin.output.folder import RunFolder
from dance.gan.builtin.output.following import OnEvaluation
from dance.gan.builtin.output.progress import describe_metrics
from dance.gan.builtin.output.rows import Row, gather_rows, make_line, write_sent
from dance.gan.builtin.runner.ending import Budget
from dance.gan.builtin.runner.local_nodes import LocalNodes
from dance.gan.builtin.runner.regrouping import State
from dance.gan.builtin.runner.rendezvous import Rendezvous
from dance.gan.builtin.runner.replica import GanReplica
from dance.gan.builtin.runner.resuming import Start
from dance.gan.builtin.runner.stopping import Stop

# Rounds between two collective checks of the budget; each costs a message per node.
_CHECK_EVERY = 10
_NEVER = -1  # in place of a round


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of `run`.

    Attributes:
        folder: The run's folder.
        rounds: The number of rounds done.
        interrupted: Whether a signal ended the run early.
        summary: The content of summary.json; empty in processes other than that of node 0.
    """

    folder: Path
    rounds: int
    interrupted: bool
    summary: Mapping[str, Any] = field(default_factory=dict)

    @property
    def score(self) -> float | None:
        """Inception score by our own classifier; None without labels."""
        return self.summary.get("score")

    @property
    def fid(self) -> float | None:
        """Frechet distance on that classifier's features; only comparable on the same data."""
        return self.summary.get("fid")

    @property
    def bytes_sent(self) -> int:
        """Bytes sent by all nodes, headers included."""
        return int(self.summary.get("bytes_sent", 0))

    @property
    def raw_bytes(self) -> int:
        """Bytes of the same messages without compression."""
        return int(self.summary.get("raw_bytes", 0))


class Training(LocalNodes):
    """Trains the nodes of this process. Only the process of node 0 has a `folder`.

    Args:
        start: The checkpoint to resume, or None.
        session: An id that the processes of one launch of the run share.
        rendezvous: Tracks the members of a run that survives lost nodes.
        offline_name: The name of a node that trains alone, by a plan in a file. Its samples are not scored,
            as it has no test images, and it sends nothing.
    """

    def __init__(
        self,
        config: RunConfig,
        data: RunData,
        algorithm: Algorithm,
        stop: Stop,
        *,
        start: Start | None,
        session: str,
        rendezvous: Rendezvous | None = None,
        offline_name: str | None = None,
    ) -> None:
        super().__init__(config, data, algorithm, session)
        self.stop = stop
        self._rendezvous = rendezvous
        self._offline_name = offline_name
        self._printed_round = 0
        self.interrupted = False
        self.evaluated_round = _NEVER
        self._reported_round = _NEVER  # the round in which the rows were last gathered
        self._rows: dict[int, Row] = {}
        self._has_generator = True  # whether node 0 has one of the reported round
        # After a recovery nodes may be in different rounds: collective checks resume from this round.
        self._sync_round = 0
        self._owes_evaluation = False  # whether one fell due before that round, and was missed
        self._has_generator_changed = False  # since this launch
        self._has_failed_to_save = False  # in the latest attempt
        self._pinned_round: int | None = None
        self._summary: dict[str, Any] = {}
        if start is not None:
            self.restore(start)
        self._budget = Budget(config, self.exchange)
        self._replica: GanReplica | None = None
        # A private run cannot recover: it sends nothing twice, and needs every node.
        if rendezvous is not None and not config.spec.private:
            self._replica = GanReplica(self, rendezvous)
        if algorithm.device.type != "cpu":
            subject = "all nodes train" if self.has_all_nodes else f"node {self.exchange.nodes[0]} trains"
            say(f"{subject} on {algorithm.device}")
        self.folder: RunFolder | None = None
        if HUB in self.exchange.nodes:
            self.folder = self._open_folder(data.real, is_resumed=start is not None)

    def _open_folder(self, real_data: ImageData | None, *, is_resumed: bool) -> RunFolder:
        """Opens the run's folder, whose scores and pictures compare generated images with `real_data`."""
        config = self.config
        if real_data is None and not is_private(config):  # A private run has already said why.
            test_name = f"{config.data}/test" if Path(config.data).is_dir() else "test images"
            say(f"no {test_name} at the G-Node: images are drawn, score and FID are not measured")
        folder = RunFolder(
            config,
            self.image_info,
            self.stop,
            scored=None if self._offline_name else real_data,
            shown=real_data,
            resume_round=self.rounds_done if is_resumed else None,
        )
        if is_resumed:
            self._announce_resume()
        return folder

    def _announce_resume(self) -> None:
        config = self.config
        if self.rounds_done < config.rounds:
            outlook = f"until {config.rounds}"
        elif config.spec.one_round:
            outlook = "which was its last"
        else:
            outlook = f"which was its last; --rounds {2 * self.rounds_done} trains on"
        source = config.resume or config.folder
        say(f"resuming {source} after round {self.rounds_done}, {outlook}")

    def train(self, on_evaluation: OnEvaluation | None = None) -> Result:
        """Trains to the end, or until a stop, and writes all files."""
        config = self.config
        if self.folder is not None:
            self.folder.on_evaluation = on_evaluation
        progress = Progress(self._get_title(), config.rounds, done=self.rounds_done)
        with self.stop.training(), progress if self.folder is not None else nullcontext():
            if self.rounds_done > 0 and self.saved_round == 0:
                # The run was resumed into another folder, which may be the only one that the user keeps.
                self._save_uninterrupted()
            if self._replica is not None:
                self._replica.run(partial(self._run_rounds, progress))
            else:
                self._run_rounds(progress)
                # All wait until node 0 has written: torchrun treats an early exit as a failure of the others.
                self.exchange.any(False)
                if self._rendezvous is not None and not self.interrupted:
                    self._rendezvous.end()
            if self.folder is not None and self.folder.board is not None:
                self.folder.board.close()
        return Result(
            folder=config.folder, rounds=self.rounds_done, interrupted=self.interrupted, summary=self._summary
        )

    def _run_rounds(self, progress: Progress) -> None:
        """Trains until the last round, the end of the budget or a stop, and ends the run."""
        num_rounds = self.config.rounds
        must_end = self.config.simulate and self._budget.is_spent()  # A run may be resumed after its end.
        if self.rounds_done == self._sync_round and 0 < self.rounds_done < num_rounds:
            # After a recovery, nodes that are behind will do the same when they reach this round.
            self._save_and_evaluate_if_due()
        while self.rounds_done < num_rounds and not must_end:
            if not self.stop.may_begin(self.rounds_done):
                self.interrupted = True
                break
            start_s = time.perf_counter()
            self._train_round()
            if self.rounds_done % _CHECK_EVERY == 0 and self.rounds_done > self._sync_round:
                self._check_losses()
                must_end = self._vote_on_ending()
            self.seconds += time.perf_counter() - start_s
            if not must_end and self.rounds_done < num_rounds:
                self._save_and_evaluate_if_due(is_at_traffic_mark=self._budget.passes_mark())
                self._show_progress(progress)
        if self.rounds_done > 0:
            self._write_final_files()
            self._show_progress(progress)

    def _train_round(self) -> None:
        """Trains one round. Raises NonFiniteError if a message shows that training has diverged."""
        self.simulate_lost_nodes()
        if self._replica is not None:
            self._replica.begin_round()
        try:
            if self.algorithm.needs_sketches(self.rounds_done):
                # Some generators need a summary of each node's images before the first round.
                self.algorithm.share_sketches(self.algorithm.network.d_ids)
            self.algorithm.round(self.rounds_done)
        except NonFiniteError:
            # That error speaks of packets. Replace it by one that names the diverged state and a remedy.
            self.check_finite(self.rounds_done + 1, symptom="messages between nodes")
        self.rounds_done += 1
        self._has_generator_changed = True
        if self._replica is not None:
            self._replica.end_round()

    def _check_losses(self) -> None:
        """Runs the costly check of all states if the loss of a discriminator is not finite."""
        for node in self.exchange.nodes:
            losses = self.algorithm.losses(node)
            if losses is None:
                continue
            d_loss, _ = losses
            if not math.isfinite(d_loss):
                self.check_finite()
                return

    def _vote_on_ending(self) -> bool:
        """Returns whether any node has spent its budget, or has a request to stop that got no answer."""
        is_spent = self._budget.is_spent()
        must_end = self.exchange.any(is_spent or self.stop.is_unanswered)
        # A second vote finds the reason. A simulation knows it, and sends nothing, so that a resumed run
        # counts equal bytes.
        if must_end and self._budget.has_limit and not self.has_all_nodes:
            is_spent = self.exchange.any(is_spent)
        self.interrupted = must_end and not is_spent
        self.common_round = self.saved_round  # Every node that has voted has saved it too.
        if self._rendezvous is not None:
            self._rendezvous.record_progress()
        return must_end

    def _save_and_evaluate_if_due(self, *, is_at_traffic_mark: bool = False) -> None:
        """Does the work between two rounds. A traffic mark is one of `config.evaluate_megabytes`."""
        try:
            if (
                _is_due(self.rounds_done, self.config.checkpoint_every)
                and self.saved_round != self.rounds_done
            ):
                self._save_uninterrupted()
        except (NonFiniteError, PeerError):
            raise
        except DanceError as error:  # A full disk may have room again later.
            if not self._has_failed_to_save:
                say(f"no checkpoint of round {self.rounds_done}: {error}; training continues")
            self._has_failed_to_save = True
            if self._rendezvous is not None:
                self._rendezvous.pin_checkpoint(self.saved_round)
        if self.rounds_done == self._sync_round:
            should_evaluate = self._owes_evaluation
        else:
            is_scheduled = self.rounds_done > self._sync_round and self._is_evaluation_round(self.rounds_done)
            should_evaluate = is_scheduled or is_at_traffic_mark
        if should_evaluate:
            self._evaluate()

    def _write_final_files(self) -> None:
        """Brings the generator to node 0, saves and evaluates. A run resumed at its end writes the same."""
        if self._replica is not None:
            self.check_finite()
            if not self.interrupted:
                self._replica.wait_for_lost_nodes()
        self.algorithm.collect(self.rounds_done, "stop" if self.interrupted else "end")
        if self.saved_round != self.rounds_done or self.algorithm.keeps_collected:
            self._save_uninterrupted()
        if not self.interrupted:
            self._finish_algorithm()
        self._evaluate(final=True)
        if not self._offline_name:
            # `RUN` is set if our own launcher has started all nodes on one machine.
            is_separate_site = not self.has_all_nodes and RUN not in os.environ
            with self.stop.saving():
                write_sent(self.algorithm, self.config.folder, tell=is_separate_site)

    def _finish_algorithm(self) -> None:
        """Does the algorithm's slow last work, such as distillation, and saves it. A stop interrupts it."""
        try:
            with self.stop.allow_interruption():
                has_worked = self.algorithm.finish(say)
        except KeyboardInterrupt:
            self.interrupted = True
            say("stopped before that was done; --resume starts it again")
            return
        if has_worked:
            self._has_generator_changed = True
            self._save_uninterrupted()

    def _save_uninterrupted(self) -> None:
        """Saves, and keeps the newest round that node 0 has, since no resume can do without that node."""
        rendezvous = self._rendezvous
        if rendezvous is not None and not self.stop.is_requested:
            self._pinned_round = rendezvous.read_pinned_round()
        self.common_round = self._pinned_round or self.common_round
        with self.stop.saving():
            self.save()
        if rendezvous is not None and self._has_failed_to_save:
            rendezvous.pin_checkpoint(None)
        self._has_failed_to_save = False

    def _evaluate(self, *, final: bool = False) -> None:
        """Gathers the nodes' rows, and evaluates at node 0. The run's bytes and seconds leave this out."""
        if self._reported_round != self.rounds_done:  # This is the same at all nodes.
            self._gather_reports(final=final)
        folder = self.folder
        if folder is None or (self.evaluated_round == self.rounds_done and not final):
            return
        metrics = self._combine_metrics(folder)
        try:
            if final:
                outcome = {"interrupted": self.interrupted, "lost_nodes": sorted(self.exchange.lost)}
                self._summary = folder.end(
                    self.algorithm.evaluated_generator,
                    metrics,
                    outcome,
                    reuse=not self._has_generator_changed,
                )
                self.interrupted = self._summary["interrupted"]
            else:
                generator = self.algorithm.evaluated_generator if self._has_generator else None
                folder.evaluate(generator, metrics)
        except NonFiniteError:
            self.check_finite(symptom="generated images")
        self.evaluated_round = folder.evaluated_round

    def _gather_reports(self, *, final: bool) -> None:
        """Brings the rows of all nodes to node 0, and the generator too, unless the end already has."""
        if not final:
            if self._replica is not None:
                self.check_finite()
            self._has_generator = self.algorithm.collect(self.rounds_done, "preview")
        for row in gather_rows(self.algorithm, self.rounds_done):  # Lost nodes keep their last rows.
            self._rows[row["node"]] = row
        self._reported_round = self.rounds_done

    def _combine_metrics(self, folder: RunFolder) -> dict[str, Any]:
        """Returns this round's line of metrics.jsonl, without the scores of the generator."""
        rows = [self._rows[node] for node in sorted(self._rows)]
        metrics = make_line(rows, self.config, self.rounds_done, self.seconds)
        metrics["fid_real"] = folder.fid_real
        metrics.update(self.algorithm.metrics())
        if self.config.simulate:
            metrics["virtual_s"] = max(self.exchange.elapsed_s(node) for node in self.exchange.nodes)
        return metrics

    def _is_evaluation_round(self, rounds_done: int) -> bool:
        return _is_due(rounds_done, self.config.evaluate_every) or rounds_done in self.config.evaluate_at

    def _get_title(self) -> str:
        return self._offline_name or self.config.algorithm

    def _show_progress(self, progress: Progress) -> None:
        """Advances the progress of the node that has the folder, which also prints each evaluation."""
        if self.folder is None:
            return
        position = f"round {self.rounds_done}/{self.config.rounds}"
        progress.update(self.rounds_done, note=position)
        metrics = self.folder.last_line
        if metrics.get("round") == self.rounds_done != self._printed_round:
            self._printed_round = self.rounds_done
            if self.config.simulate and self.config.links is None:  # Links without a limit have no rate.
                metrics = {**metrics, "link_rate_mbps": {}}
            say(f"{self._get_title()} {position}  {describe_metrics(metrics)}")

    def continue_with(self, states: Mapping[int, State], new_nodes: frozenset[int], rounds_done: int) -> None:
        """Rebuilds the algorithm after nodes were lost or have joined, which outdates the gathered rows."""
        super().continue_with(states, new_nodes, rounds_done)
        self._reported_round = _NEVER
        if new_nodes:
            self._has_generator_changed = True

    def synchronize_at(self, sync_round: int, hub_evaluated_round: int) -> None:
        """Suspends collective checks and evaluations until all nodes have finished `sync_round` rounds.

        An evaluation that has fallen due since node 0's last one is then made up for.
        """
        self._sync_round = sync_round
        skipped_rounds = range(max(0, hub_evaluated_round) + 1, sync_round + 1)
        self._owes_evaluation = any(map(self._is_evaluation_round, skipped_rounds))
        self._budget = Budget(self.config, self.exchange)


def _is_due(rounds_done: int, interval: int) -> bool:
    """Returns whether a periodic task is due. An interval of 0 turns it off."""
    return interval > 0 and rounds_done % interval == 0
