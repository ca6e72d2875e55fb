"""The rounds of a rank, and their repair when ranks are lost or return.

No round ends anywhere before every rank has reported, so after a failure a rank is at most one round behind.
It then takes that round's result from the donor, the most advanced rank. A rank that was away copies the
donor's networks, and takes part without a row in the round that the others repeat.

Under gossip only the sites have current networks. The other ranks copy those of the first site at the end of
each epoch, and in each new group.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from dance.base.records import convert
from dance.batch_norm import AllSitesNorm
from dance.distributed.devices.streams import use_stream
from dance.distributed.recovery import Roster, transfer
from dance.errors import PeerError, blame_sender
from dance.gan.attached.cluster.donation import donate_networks
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.data_parallel.messages import Outcome, Report, check_vector
from dance.gan.attached.data_parallel.mixer import Change, Mixer
from dance.gan.attached.data_parallel.unstepped import Unstepped
from dance.gan.attached.links.wire import to_values
from dance.gan.noise.sectors import Sectors
from dance.local_sgd.script_calls import DeadlockError, DeadlockGuard, get_guard
from dance.state.foreign_memory import make_writable

_FIRST_ROUND_S = 15.0  # assumed until a round has been timed
_MAX_NOTES_NBYTES = 1 << 26  # that a rank accepts from its donor, beside the networks in float32


@dataclass(frozen=True, kw_only=True)
class _LastRound:
    """What a donor sends to the ranks that are behind."""

    number: int
    outcome: Outcome
    shared: list[Tensor]
    site_weights: dict[int, float]  # also of lost sites


class Rounds:
    """Each round has a `start` and a `finish`, and runs in a thread between them.

    So the script may train on meanwhile, and Ctrl-C never interrupts a round half way.
    """

    def __init__(
        self, setup: RankSetup, mixer: Mixer, unstepped: Unstepped, norm: AllSitesNorm, sectors: Sectors
    ) -> None:
        self.is_open = False
        """Whether a round awaits `finish`. A rank that joins a run is in one at once."""
        self.was_away = False
        """Whether the others have replaced this rank's networks since the last `start`."""
        self.number = 0
        self.nodes: tuple[int, ...] = ()
        self.wait_s = 0.0
        self._cluster = setup.cluster
        self._models = setup.models
        self._has_extra_steps = setup.options.extra_steps > 0
        self._mixer = mixer
        self._links = mixer.links
        self._unstepped = unstepped
        self._norm = norm
        self._sectors = sectors
        self._outcome = Outcome()  # of the last round that had a row
        self._report: Report | None = None  # until its round is complete
        self._change: Change | None = None
        self._attempt: Future[None] | None = None
        self._awaits_receipts = False
        self._has_regrouped = False  # since the end of the last round
        for tensor in (*mixer.parameters, *unstepped.list_tensors()):
            make_writable(tensor)
        self._cluster.allow_heartbeat_delay(_FIRST_ROUND_S)

    @property
    def is_waiting(self) -> bool:
        return self._attempt is not None and not self._attempt.done()

    @property
    def _peers(self) -> list[int]:
        return [node for node in self.nodes if node != self._links.node]

    @contextmanager
    def outside_script(self) -> Iterator[None]:
        """Marks the time between two batches, in which ``extra_steps`` may lead to a deadlock."""
        with self._get_guard().outside_script() if self._has_extra_steps else nullcontext():
            yield
        if self._has_extra_steps:
            self._get_guard()  # that of a new group must see the next batch

    def _get_guard(self) -> DeadlockGuard:
        return get_guard(self._cluster.group.process_group, self._cluster.group.message_group)

    def start(self, report: Report, change: Change | None) -> None:
        self.is_open = True
        self.was_away = False
        self._report = report
        self._change = change
        self._attempt = _run_in_thread(self._exchange, self._mixer.vector.device)

    def finish(self) -> Outcome:
        """Waits for the round, which is repeated if a lost rank interrupts it."""
        start_s = time.monotonic()
        self._cluster.run(self._await_attempt)
        waited_s = time.monotonic() - start_s
        self.wait_s += waited_s
        self._cluster.allow_heartbeat_delay(waited_s)
        self.is_open = False
        self._change = None
        return self._outcome

    def _await_attempt(self) -> None:
        if self._attempt is None and self._report is None:
            return
        attempt = self._attempt or _run_in_thread(self._exchange, self._mixer.vector.device)
        self._attempt = attempt
        try:
            if self._has_extra_steps:
                self._get_guard().wait_until(attempt.done)
        except DeadlockError:
            raise DeadlockError(
                "attach: with extra_steps, skip collectives while gan.is_late, and let gan.step decide when "
                f"to log and stop: another rank waits in a collective that rank {self._links.node} has not "
                "reached"
            ) from None
        attempt.exception()  # waits
        self._attempt = None
        attempt.result()

    def _exchange(self) -> None:
        assert self._report is not None
        self._cluster.check_membership()
        self._await_receipts()
        is_due = self._report.row is not None and self._report.row.is_due
        if self._change is not None and is_due:
            self._mixer.send(self._change, self.nodes)
        outcome = (
            self._lead(self._report) if self._links.node == self.nodes[0] else self._follow(self._report)
        )
        if starts := outcome.find_unequal_starts():
            self._equalize(max(starts, key=starts.__getitem__))
        if outcome.shares:
            if self._change is not None and not is_due:  # another site has trained up to a due round
                self._mixer.send(self._change, self.nodes)
            self._mixer.receive(self._change, outcome, self.nodes)
        # If all ranks have just joined, they go on from what they have learned of the last round.
        self._outcome = outcome if outcome.rows else self._outcome
        self._report = None
        self._has_regrouped = False
        self.number += 1
        if outcome.rows and outcome.is_epoch_over:
            self._awaits_receipts = True
            with suppress(PeerError):  # the next round finds the lost rank
                self._links.send(dict.fromkeys(self._peers, True))

    def _await_receipts(self) -> None:
        """Waits until all ranks have completed the last round of an epoch, after which they may leave."""
        if self._awaits_receipts:
            for peer in self._peers:
                self._links.receive(peer, bool)
        self._awaits_receipts = False

    def _follow(self, report: Report) -> Outcome:
        leader = self.nodes[0]
        self._links.send({leader: report})
        outcome = self._links.receive(leader, Outcome)
        with blame_sender(leader):
            self._check(outcome)
        return outcome

    def _lead(self, own_report: Report) -> Outcome:
        reports = {self._links.node: own_report}
        for peer in self._peers:
            reports[peer] = self._links.receive(peer, Report)
            with blame_sender(peer):
                self._check(reports[peer])
        rows = {node: report.row for node, report in reports.items() if report.row is not None}
        outcome = Outcome(rows=rows)
        shares = outcome.shares
        sites = {site: reports[site] for site in shares}
        moved = {site: self._unstepped.split(each.moves) for site, each in sites.items() if each.moves}
        summaries = [shares[site] * each.summary for site, each in sites.items() if each.summary is not None]
        outcome = replace(
            outcome,
            lacks_site=not outcome.site_weights and len(rows) < len(reports),
            moves=self._unstepped.average(moved, shares),
            summary=sum(summaries[1:], summaries[0]) if 0 < len(summaries) == len(sites) else None,
        )
        self._links.send(dict.fromkeys(self._peers, outcome))
        return outcome

    def _check(self, message: Report | Outcome) -> None:
        if message.moves is not None:
            self._unstepped.split(message.moves)
        if message.summary is not None:
            check_vector(message.summary, self._norm.numel)

    def _copy_networks(self, donor: int, receivers: Collection[int]) -> None:
        """Gives ``receivers`` exact copies of all parameters and buffers of ``donor``, and its BatchNorm."""
        group = self._cluster.group
        donate_networks(self._models, group, donor, receivers)
        donors = {node: donor for node in receivers if node != donor}
        layout = transfer(group.message_group, self.nodes, donors, self._norm.shared_state, _MAX_NOTES_NBYTES)
        if layout is not None:
            self._norm.load_shared_state(layout)
            self._mixer.restart(are_equal=False)
            self._unstepped.restart()

    def _equalize(self, donor: int) -> None:
        self._copy_networks(donor, self.nodes)
        self._mixer.restart(are_equal=True)
        self._unstepped.restart()

    def share_networks(self, outcome: Outcome) -> None:
        """At the end of an epoch, gives the first site's networks to ranks without data that lack a mean."""
        sites = outcome.site_weights
        if not sites or outcome.is_deferred or (self._mixer.is_mean and outcome.shares):
            return
        if outcome.shares:
            self._cluster.run(self._share_unless_regrouped)
        else:
            self._equalize(min(sites))

    def _share_unless_regrouped(self) -> None:
        if not self._has_regrouped:  # otherwise `rebuild` has done it, and some ranks have gone on
            self._copy_from_site(newcomers=())

    def _copy_from_site(self, newcomers: Collection[int]) -> None:
        """Gives the networks of the first site that has stayed to ``newcomers`` and to ranks without data."""
        rows = {node: row for node, row in self._outcome.rows.items() if node in self.nodes}
        sites = [node for node, row in rows.items() if row.weight > 0 and node not in newcomers]
        idle_nodes = [node for node, row in rows.items() if row.weight == 0]
        if sites:
            self._copy_networks(min(sites), {*idle_nodes, *newcomers})

    def status(self) -> Mapping[str, int]:
        return {"round": self.number}

    def rebuild(self, roster: Roster) -> None:
        """Continues in the first group, or in a new one."""
        self._links.close()
        self.nodes = roster.nodes
        self._awaits_receipts = False
        self._has_regrouped = True
        if roster.statuses:
            self._catch_up(roster)
        elif self._mixer.is_mean or self._cluster.start_step == 0:
            self._equalize(self.nodes[0])
        self._links.connect(roster.group.message_group, self.nodes, self._peers)

    def _catch_up(self, roster: Roster) -> None:
        numbers = {node: status["round"] for node, status in roster.statuses.items()}
        donor = max(numbers, key=lambda node: (numbers[node], node in roster.current, -node))
        newcomers = [node for node in roster.joined if node != donor]
        behind = [node for node in self.nodes if node in newcomers or numbers[node] < numbers[donor]]
        self._copy_networks(donor, newcomers)
        self._mixer.regroup()
        group = roster.group.message_group
        max_nbytes = 4 * sum(tensor.numel() for tensor in self._models.tensors()) + _MAX_NOTES_NBYTES
        state = transfer(group, self.nodes, dict.fromkeys(behind, donor), self._export, max_nbytes)
        if state is not None:
            self._take_last_round(state, donor, is_new=self._links.node in newcomers)
        if not self._mixer.is_mean:
            self._copy_from_site(newcomers)

    def _take_last_round(self, state: object, donor: int, *, is_new: bool) -> None:
        with blame_sender(donor):
            last_round = convert(state, _LastRound)
            for tensor, values in zip(self._mixer.shared, last_round.shared, strict=True):
                check_vector(values, len(tensor))
                tensor.copy_(values)
        self.number = last_round.number
        self._outcome = last_round.outcome
        self._sectors.set_weights(last_round.site_weights)
        if not is_new:
            self._report = None
            if self._change is not None and not self._mixer.is_mean:  # it keeps its steps, without gossip
                self._mixer.vector += self._change.values
        elif self._outcome.rows:  # otherwise the first epoch has not begun
            self._outcome = Outcome(rows=self._outcome.rows, lacks_site=self._outcome.lacks_site)
            self.is_open = True
            self.was_away = True
            self._report = Report()
            self._change = None

    def _export(self) -> object:
        last_round = _LastRound(
            number=self.number,
            outcome=self._outcome,
            shared=self._mixer.shared,
            site_weights=self._sectors.weights,
        )
        return to_values(last_round)

    def close(self, *, failed: bool) -> None:
        """Leaves the run. Unless the script has ``failed``, it serves the ranks that lack the last round."""
        failed |= self.is_open
        if self._awaits_receipts and not failed:
            with suppress(PeerError):
                self._cluster.run(self._await_receipts)
        self._links.close()
        self._cluster.close(finished=not failed)


def _run_in_thread(action: Callable[[], None], device: torch.device) -> Future[None]:
    """Starts ``action`` in a new thread, on the caller's CUDA stream of ``device``.

    Unlike the thread of an executor, this one does not keep a failed script from ending.
    """
    future: Future[None] = Future()
    stream_context = use_stream(torch.cuda.current_stream(device)) if device.type == "cuda" else nullcontext()

    def run() -> None:
        try:
            with stream_context:
                action()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="dance-gan-round", daemon=True).start()
    return future
