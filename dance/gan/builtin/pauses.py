"""What happens between the epochs of `attach`: the nodes report, and the hub says whether they go on."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, SupportsFloat

from dance.base.outbox import take_sent
from dance.base.records import convert
from dance.distributed.exchange import Count
from dance.gan.attached import AttachedGan
from dance.gan.builtin.config import HUB
from dance.gan.builtin.output.finished import FinishedGenerator
from dance.gan.builtin.output.reports import find_next_pause
from dance.gan.builtin.output.rows import KINDS, REPORT, Row, build_row, is_spent, write_sent
from dance.gan.builtin.session import Session

_MAX_ROW_NBYTES = 1 << 16
_PROGRESS_S = 0.25


class Pauses:
    """All ranks loop while it `goes_on`, and call `end_epoch`. Leaving its block writes the last files.

    Args:
        session: The run.
        gan: This rank.
        finish_generator: Returns the generator to store and evaluate, at rank 0.
        metrics: Returns further entries of metrics.jsonl, at rank 0.
        first_round: The rounds before step 0 of ``gan``.
        until: The round after which another `attach` continues the run.
    """

    def __init__(
        self,
        session: Session,
        gan: AttachedGan,
        finish_generator: Callable[[], FinishedGenerator],
        metrics: Callable[[], Mapping[str, Any]] = dict,
        *,
        first_round: int = 0,
        until: int | None = None,
    ) -> None:
        self.is_over = False
        self._session = session
        self._config = session.config
        self._gan = gan
        self._finish_generator = finish_generator
        self._metrics = metrics
        self._first_round = first_round
        self._last_round = min(until or self._config.rounds, self._config.rounds)
        self._losses: tuple[SupportsFloat, SupportsFloat] | None = None
        self._is_served = gan.stats()["method"]["layout"] == "model-parallel"
        self._received_nbytes = gan.stats().get("bytes_received", 0)
        self._is_closed = threading.Event()
        gan.register_for_checkpointing(usage=self)

    @property
    def rounds_done(self) -> int:
        return self._first_round + self._gan.step

    def state_dict(self) -> dict[str, Any]:
        self._count_traffic()
        return self._session.usage.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._session.usage.load_state_dict(state)

    def __enter__(self) -> Pauses:
        session = self._session
        session.stop.begin_training()
        if session.output is not None:
            session.output.begin(self.rounds_done)
            threading.Thread(target=self._show_progress, name="dance-progress", daemon=True).start()
        session.usage.start()
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self._is_closed.set()
        if error_type is None and not self.is_over and self.rounds_done >= self._config.rounds:
            self.end_epoch()  # The run was resumed at its end.
        self._session.rounds_done = self.rounds_done
        with self._session.stop.saving():
            write_sent([self._make_row()], self._config)

    def _show_progress(self) -> None:
        """A hub without images spends each epoch within one call."""
        assert self._session.output is not None
        while not self._is_closed.wait(_PROGRESS_S):
            self._session.output.advance(self.rounds_done)

    def goes_on(self) -> bool:
        return not self.is_over and self.rounds_done < self._last_round

    def loader[T](self, draw: Callable[[int], T]) -> Iterable[T]:
        """Returns the batches up to the next pause. ``draw`` takes the number of a round."""
        return _Loader(draw, lambda: self.rounds_done, self._find_end, self._should_pause)

    def _find_end(self) -> int:
        if self._gan.step == 0 and self._session.members is not None and self._is_served:
            # A hub that alone has the generator can return only if it has saved.
            return self._first_round + 1
        return min(find_next_pause(self._config, self.rounds_done), self._last_round)

    def _should_pause(self, round_index: int) -> bool:
        meeting = self._session.meeting
        if meeting is None:
            return self._session.stop.is_requested or self._is_spent()
        return not meeting.may_begin(round_index, lambda: self._gan.stats()["nodes"]) or self._is_spent()

    def _is_spent(self) -> bool:
        return is_spent(self._config, lambda: [self._make_row()], self._session.usage.seconds)

    def end_step(self, d_loss: SupportsFloat, g_loss: SupportsFloat) -> None:
        self._losses = (d_loss, g_loss)

    def end_epoch(self) -> None:
        """Raises NonFiniteError at rank 0 if the training has diverged."""
        session = self._session
        rows = self._collect_rows()
        if not self._is_served and self._agree_on_completion(rows):
            session.usage.start()
            self._gan.average_networks()
            rows = self._collect_rows()
        self.is_over = self.rounds_done >= self._config.rounds or session.stop.is_requested
        if session.output is not None:
            self._report(rows)
        self._gan.ask(lambda _: self.is_over, self._obey, max_nbytes=_MAX_ROW_NBYTES)
        session.usage.start()

    def _collect_rows(self) -> list[Row]:
        """Returns this rank's row, and at rank 0 also those of the others."""
        row = self._make_row()
        answers = self._gan.ask(None, lambda _: json.dumps(row), max_nbytes=_MAX_ROW_NBYTES)
        self._session.usage.halt()  # Only now have the epoch's last messages arrived.
        return [row, *(convert(json.loads(text) | {"node": node}, Row) for node, text in answers.items())]

    def _agree_on_completion(self, rows: list[Row]) -> bool:
        """Returns whether the run has done its rounds, or rank 0 finds its budget spent."""
        self.is_over = self.rounds_done >= self._config.rounds
        if self._session.output is not None:
            self.is_over |= self._session.output.is_spent(lambda: rows, self._session.usage.seconds)
        self._gan.ask(lambda _: self.is_over, self._obey, max_nbytes=_MAX_ROW_NBYTES)
        return self.is_over

    def _obey(self, is_over: object) -> None:
        self.is_over = bool(is_over)

    def _report(self, rows: list[Row]) -> None:
        session = self._session
        output = session.output
        assert output is not None
        self.is_over |= output.is_spent(lambda: rows, session.usage.seconds)
        if self.is_over:
            output.end(self.rounds_done, rows, self._finish_generator(), **self._metrics())
        else:
            output.record(self.rounds_done, rows, self._finish_generator(), **self._metrics())

    def _make_row(self) -> Row:
        stats = self._count_traffic()
        node = self._session.node
        codecs = {KINDS.get(kind, kind): codec for kind, codec in stats["codecs"].items() if kind != "input"}
        links = stats.get("links", {})
        rates = {(node, peer): link["mbps"] for peer, link in links.items() if not link["is_lower_bound"]}
        losses = None if self._losses is None else (float(self._losses[0]), float(self._losses[1]))
        return build_row(node, self._session.usage.counts, rates, losses, codecs)

    def _count_traffic(self) -> dict[str, Any]:
        """Adds the latest messages to the session's usage, and returns the engine's counters."""
        stats = self._gan.stats()
        kinds = {"requests": "model", "gossip": "model", "state": "joining"}
        if self._is_served:
            kinds["requests"] = "image" if self._session.node == HUB else "feedback"
            kinds["gossip"] = "model" if self._config.algorithm == "md-gan" else "gossip"
        for route, amount in take_sent().items():
            count = Count(
                sent_bytes=amount.nbytes, raw_sent_bytes=amount.raw_nbytes, sent_messages=amount.messages
            )
            self._session.usage.add(kinds.get(route.kind, REPORT), count)
        received_nbytes = stats.get("bytes_received", 0)
        self._session.usage.add("all", Count(received_bytes=received_nbytes - self._received_nbytes))
        self._received_nbytes = received_nbytes
        return stats


@dataclass
class _Loader[T]:
    """Has no length, so that a stop can end the epoch. It continues if another site's loader is longer."""

    draw: Callable[[int], T]
    get_rounds_done: Callable[[], int]
    find_end: Callable[[], int]
    should_pause: Callable[[int], bool]
    next_round: int = 0
    end_round: int | None = None

    def __iter__(self) -> Iterator[T]:
        self.end_round = self.end_round or self.find_end()
        while True:
            self.next_round = max(self.next_round, self.get_rounds_done()) + 1
            yield self.draw(self.next_round - 1)
            if self.next_round >= self.end_round or self.should_pause(self.next_round):
                return
