"""The training loop of one process: round, save, evaluate, stop."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.algorithms.base import Algorithm
from dance.gan.config import RunConfig
from dance.gan.nodes.network import HUB
from dance.gan.nodes.node_data import RunData, is_private
from dance.gan.output.folder import RunFolder
from dance.gan.output.following import OnEvaluation
from dance.gan.output.progress import Progress, say
from dance.gan.output.rows import gathered, line, write_sent
from dance.gan.runner.agreement import RUN
from dance.gan.runner.ending import Budget
from dance.gan.runner.local_nodes import LocalNodes
from dance.gan.runner.regrouping import State
from dance.gan.runner.rendezvous import Rendezvous
from dance.gan.runner.replica import GanReplica
from dance.gan.runner.resuming import Start
from dance.gan.runner.stopping import Stop

# Rounds between two collective checks of the budget; each costs a message per node.
ASK_EVERY = 10
_SHOWN = ("d_loss", "g_loss", "score", "fid", "bytes_sent", "raw_bytes", "link_rate_mbps", "codecs")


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
    """Trains the nodes of this process; that of node 0 also has the `folder`.

    start: the checkpoint to resume, or None. offline: the name of a node that trains by a plan in a file. Its
    samples are not scored, as it has no test images, and it sends nothing.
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
        offline: str | None = None,
    ) -> None:
        super().__init__(config, data, algorithm, session)
        self.stop, self._rendezvous, self._offline = stop, rendezvous, offline
        self.interrupted = False
        self.evaluated = self._reported = -1  # the rounds of the last evaluation and of the last rows
        self._rows: dict[int, dict[str, Any]] = {}
        self._has_generator = True  # whether node 0 has one of the reported round
        # After a recovery nodes may be in different rounds: collective checks resume from this round.
        self._meets, self._owes_evaluation = 0, False
        self._changed = False  # whether the generator differs from that of the start
        self._summary: dict[str, Any] = {}
        if start is not None:
            self.restore(start)
        self._budget = Budget(config, self.exchange)
        # A private run sends nothing twice, and needs every node.
        self._replica = None if rendezvous is None or config.spec.private else GanReplica(self, rendezvous)
        if algorithm.device.type != "cpu":
            who = "all nodes train" if self.alone else f"node {self.exchange.nodes[0]} trains"
            say(f"{who} on {algorithm.device}")
        self.folder = self._open_folder(data.real, start) if HUB in self.exchange.nodes else None

    def _open_folder(self, real: ImageData | None, start: Start | None) -> RunFolder:
        config, done = self.config, None if start is None else self.done
        if real is None and not is_private(config):  # which has said why
            what = f"{config.data}/test" if Path(config.data).is_dir() else "test images"
            say(f"no {what} at the G-Node: images are drawn, score and FID are not measured")
        scored = None if self._offline else real
        folder = RunFolder(config, self.images, self.stop, scored=scored, shown=real, resume_round=done)
        if done is not None:
            last = "which was its last" + f"; --rounds {2 * done} trains on" * (not config.spec.one_round)
            until = last if done >= config.rounds else f"until {config.rounds}"
            say(f"resuming {config.resume or config.folder} after round {done}, {until}")
        return folder

    def train(self, on_evaluation: OnEvaluation | None = None) -> Result:
        """Trains to the end, or until a stop, and writes all files."""
        config, folder = self.config, self.folder
        if folder is not None:
            folder.on_evaluation = on_evaluation
        title = self._offline or config.algorithm
        progress = Progress(config.rounds, start=self.done, title=title, show=folder is not None)
        with self.stop.training(), progress:
            if self.done and not self.saved:  # resumed into another folder, which may be all that is kept
                self._save()
            if self._replica is not None:
                self._replica.run(partial(self._loop, progress))
            else:
                self._loop(progress)
                # All wait until node 0 has written: torchrun treats an early exit as a failure of the others.
                self.exchange.any(False)
                if self._rendezvous is not None and not self.interrupted:
                    self._rendezvous.end()
            if folder is not None and folder.board is not None:
                folder.board.close()
        return Result(
            folder=config.folder, rounds=self.done, interrupted=self.interrupted, summary=self._summary
        )

    def _loop(self, progress: Progress) -> None:
        """Trains until the last round, the end of the budget or a stop, and ends the run."""
        config = self.config
        ended = config.simulate and self._budget.is_spent()  # a run that is resumed after its end
        if 0 < self.done == self._meets < config.rounds:
            self._between_rounds()
        while self.done < config.rounds and not ended:
            if not self.stop.may_begin(self.done):
                self.interrupted = True
                break
            ended = self._round()
            if not ended and self.done < config.rounds:
                self._between_rounds(evaluate=self._budget.passes_mark())
                self._show(progress)
        if self.done:
            self._end()
            self._show(progress)

    def _round(self) -> bool:
        """Trains a round. Returns whether it is the last: by the budget, or a stop without agreement."""
        began, ended = time.perf_counter(), False
        self.simulate_losses()
        if self._replica is not None:
            self._replica.begin_round()
        try:
            if self.algorithm.begins(self.done):
                self.algorithm.introduce(self.algorithm.network.d_ids)
            self.algorithm.round(self.done)
        except NonFiniteError:  # of a codec or a gossip, whose message is about packets
            self.check_finite(self.done + 1, otherwise="messages between nodes")
        self.done, self._changed = self.done + 1, True
        if self._replica is not None:
            self._replica.end_round()
        if self.done % ASK_EVERY == 0 and self.done > self._meets:
            losses = [self.algorithm.losses(node) for node in self.exchange.nodes]
            if not all(pair is None or math.isfinite(pair[0]) for pair in losses):
                self.check_finite()
            spent, limited = self._budget.is_spent(), self._budget.limited
            ended = self.exchange.any(spent or self.stop.unanswered)
            if ended and limited and not self.alone:  # alone: a resumed run counts equal bytes
                spent = self.exchange.any(spent)
            self.interrupted = ended and not (limited and spent)
            self.common = self.saved  # every node that has reached this point has saved it too
            if self._rendezvous is not None:
                self._rendezvous.has_trained()
        self.seconds += time.perf_counter() - began
        return ended

    def _between_rounds(self, *, evaluate: bool = False) -> None:
        """Saves, then evaluates, if that is due."""
        try:
            if _due(self.done, self.config.checkpoint_every) and self.saved != self.done:
                self._save()
        except (NonFiniteError, PeerError):
            raise
        except DanceError as error:  # a full disk may have room again later
            say(f"no checkpoint of round {self.done}: {error}; training continues")
        if self.done == self._meets:
            evaluate = self._owes_evaluation
        if evaluate or (self.done > self._meets and self._evaluates(self.done)):
            self._evaluate()

    def _end(self) -> None:
        """Writes the last files; a run that is resumed at its end writes the same again."""
        if self._replica is not None:
            self.check_finite()
            if not self.interrupted:
                self._replica.wait_for_lost()
        self.algorithm.collect(self.done, "stop" if self.interrupted else "end")
        if self.saved != self.done or self.algorithm.keeps_collected:
            self._save()
        if not self.interrupted and self._finished():
            self._changed = True
            self._save()
        self._evaluate(final=True)
        if not self._offline:
            with self.stop.saving():
                write_sent(self.algorithm, self.config.folder, tell=not self.alone and RUN not in os.environ)

    def _finished(self) -> bool:
        """Calls `Algorithm.finish`, which a stop interrupts."""
        try:
            with self.stop.dropping():
                return self.algorithm.finish(say)
        except KeyboardInterrupt:
            self.interrupted = True
            say("stopped before that was done; --resume starts it again")
            return False

    def _save(self) -> None:
        with self.stop.saving():
            self.save()

    def _evaluate(self, *, final: bool = False) -> None:
        """Gathers the nodes' rows, and evaluates at node 0. The run's bytes and seconds leave this out."""
        algorithm, folder = self.algorithm, self.folder
        if self._reported != self.done:  # the same at all nodes
            if not final:
                if self._replica is not None:
                    self.check_finite()
                self._has_generator = algorithm.collect(self.done, "preview")
            # Lost nodes keep their last rows.
            self._rows |= {row["node"]: row for row in gathered(algorithm, self.done)}
            self._reported = self.done
        if folder is None or (self.evaluated == self.done and not final):
            return
        values = line([self._rows[node] for node in sorted(self._rows)], self.config, self.done, self.seconds)
        values |= {"fid_real": folder.fid_real, **algorithm.metrics()}
        if self.config.simulate:
            values["virtual_s"] = max(map(self.exchange.elapsed_s, self.exchange.nodes))
        try:
            if final:
                about = {"interrupted": self.interrupted, "lost_nodes": sorted(self.exchange.lost)}
                self._summary = folder.end(algorithm.evaluated, values, about, reuse=not self._changed)
                self.interrupted = self._summary["interrupted"]
            else:
                folder.evaluate(algorithm.evaluated if self._has_generator else None, values)
        except NonFiniteError:
            self.check_finite(otherwise="generated images")
        self.evaluated = folder.evaluated

    def _evaluates(self, done: int) -> bool:
        return _due(done, self.config.evaluate_every) or done in self.config.evaluate_at

    def _show(self, progress: Progress) -> None:
        last = self.folder.last if self.folder and self.folder.last.get("round") == self.done else {}
        fields = {name: last.get(name) for name in _SHOWN}
        if self.config.simulate and self.config.links is None:  # links without a limit have no rate
            del fields["link_rate_mbps"]
        progress.update(self.done, **fields)

    def continue_with(self, states: Mapping[int, State], joined: frozenset[int], done: int) -> None:
        super().continue_with(states, joined, done)
        self._reported, self._changed = -1, self._changed or bool(joined)

    def meet_after(self, rounds: int, evaluated: int) -> None:
        """Resumes collective checks and evaluations after `rounds`. evaluated: node 0's last evaluation."""
        self._meets = rounds
        self._owes_evaluation = any(map(self._evaluates, range(max(0, evaluated) + 1, rounds + 1)))
        self._budget = Budget(self.config, self.exchange)


def _due(done: int, every: int) -> bool:
    return every > 0 and done % every == 0
