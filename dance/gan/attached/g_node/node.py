"""The G-Node: rank 0 of the model parallel layout, which runs the generator for the sites.

The G-Node has a queue of requests per site. It waits until no queue is empty, and then executes the requests
of the earliest position together, so the result does not depend on timing. With ``extra_steps`` a `TurnOrder`
chooses them instead, and may go on without slow sites.

Without data, rank 0 serves a whole epoch inside `GNode.begin_epoch`. If it is a site too, it has a queue of
its own, and serves inside `GNode.serve_main`. At all other times the standby thread answers validation calls.
When a rank is lost or joins, `Cluster` forms a new process group, calls `GNode.rebuild`, and retries.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import cast

from torch import Tensor

from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import GIVE_MAIN_DATA, LOG, MAIN_RANK, Progress, Role
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.groups import MainStatus, check_main_is_present
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.diagnostics.advice import log_skipped_gossip
from dance.gan.attached.g_node.epoch_planner import EpochPlanner
from dance.gan.attached.g_node.generator import ServedGenerator
from dance.gan.attached.g_node.joining import JoiningState
from dance.gan.attached.g_node.joint_requests import detach_inputs, narrow, select_joint_requests
from dance.gan.attached.g_node.standby import Standby
from dance.gan.attached.g_node.turns import Pause, TurnOrder
from dance.gan.attached.links.peer_links import Links, Part
from dance.gan.attached.protocol.failures import Failures
from dance.gan.attached.protocol.noise_division import DivisionHub
from dance.gan.attached.protocol.requests import (
    OUTSIDE_LOOP,
    Aggregate,
    Answer,
    Begin,
    Call,
    Change,
    Close,
    Done,
    Envelope,
    EpochPlan,
    Gradients,
    Header,
    Norms,
    Receipt,
    Request,
    Step,
    decode_requests,
    encode_answer,
    encode_receipt,
)
from dance.gan.attached.sharing.mean import MeanHub
from dance.gan.common import trees

# Rank 0 assumes that no other site makes the same call once it has waited `_PATIENCE_S` plus a multiple of
# the longest of its recent waits.
_PATIENCE_S = 5.0
_PATIENCE_FACTOR = 3
_RECENT_WAITS = 32
_STALL_S = 60.0  # a longer wait for a site is logged


class GNodeState(ModelState):
    """The saved state of a `GNode`."""

    joining: JoiningState


class GNode(Role):
    """Orders, executes and answers the requests of all sites."""

    takes_data = False

    def __init__(self, setup: RankSetup, links: Links) -> None:
        super().__init__(setup.generators, setup.progress)
        extra_steps = setup.options.extra_steps
        self._cluster = setup.cluster
        self._links = links
        self._failures = Failures()
        self._make_mean_hub = partial(MeanHub, setup.discriminators, extra_steps=extra_steps)
        self._mean_hub = self._make_mean_hub(main_has_data=False)
        self._turns = TurnOrder(extra_steps)
        self._generator = ServedGenerator(
            self.models.modules[0], self.models.optimizers[0], self._failures, extra_steps
        )
        self.forward_passes = self._generator.forward_passes
        self._queues: dict[int, deque[Envelope]] = {}
        self._replies: dict[int, list[Part]] = {}  # the answers so far to each site's last message
        self._division = DivisionHub()
        self._epochs = EpochPlanner(self, self._turns, self._division)
        self._last_site_steps: dict[int, int] = {}
        self._has_skipped_gossip = False
        self._main_step = OUTSIDE_LOOP  # the last batch in which rank 0 has stepped
        self._main_waits_s: deque[float] = deque([0.0], maxlen=_RECENT_WAITS)
        self._wait_start_s: float | None = None  # of a wait for sites that is in progress
        self._has_explained_stall = False
        self._standby_error: PeerError | None = None  # that the standby thread has met
        self._is_closing = False
        self.busy_s = 0.0
        """The time spent on executing requests."""
        self.standby = Standby(self._serve_independent_calls, self._explain_stall)

    @property
    def has_discriminator_offsets(self) -> bool:
        return self._mean_hub.has_seen_summaries

    def begin_epoch(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
        if self.is_behind_run:  # the sites have already ended this epoch
            return
        self._epochs.ended_epochs = self.progress.epoch
        with self.standby.pause():
            while self._cluster.run(self._serve_in_epoch):
                pass

    def admit_main(self) -> None:
        """Also serves rank 0 from now on, and includes it in the mean."""
        self._mean_hub = self._make_mean_hub(main_has_data=True)
        self._mean_hub.restart([MAIN_RANK, *self._queues])

    def move_to(self, progress: Progress) -> None:
        """Adopts a copy of the ``progress`` of the site at rank 0, before that site begins an epoch."""
        self.progress = replace(progress)
        self._epochs.ended_epochs = progress.epoch

    def serve_main(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        """Serves all sites until these requests of rank 0 are executed; returns the encoded answers."""
        start_s = time.monotonic()
        if MAIN_RANK not in self._queues:
            self._queues = {MAIN_RANK: deque(), **self._queues}  # sites are served in the order of rank
        self._enqueue(MAIN_RANK, header, [detach_inputs(envelope) for envelope in envelopes])
        queue = self._queues[MAIN_RANK]
        while queue:
            head = queue[0]
            if self._may_be_preview(head) and not self._await_all_sites():
                self._serve([MAIN_RANK])
                start_s = time.monotonic()  # a wait in vain must not lengthen the next one
            else:
                self._serve_earliest()
        if isinstance(envelopes[-1].request, Step):
            self._main_step = envelopes[-1].step
        self._main_waits_s.append(time.monotonic() - start_s)
        return [trees.map_tensors(Tensor.detach, part.value) for part in self._replies.pop(MAIN_RANK)]

    def _may_be_preview(self, envelope: Envelope) -> bool:
        """Returns whether this may be a call that only rank 0 makes, such as one for sample images.

        Such a call has no gradients, or comes after the generator's step in its batch.
        """
        if not isinstance(envelope.request, Call) or self._turns.extra_steps:
            return False
        return not envelope.request.modes.is_grad_enabled or envelope.step == self._main_step

    def _await_all_sites(self) -> bool:
        """Waits a limited time for a request of every site, and returns whether all have one.

        A site that stays silent may be waiting for rank 0 in a barrier of the script.
        """
        deadline_s = time.monotonic() + _PATIENCE_S + _PATIENCE_FACTOR * max(self._main_waits_s)
        return all(self._links.poll(site, deadline_s) for site in self._list_silent_sites())

    def _list_silent_sites(self) -> list[int]:
        """Returns the other ranks that have no request in their queue."""
        return [site for site, queue in self._queues.items() if not queue and site != MAIN_RANK]

    def _serve_independent_calls(self) -> None:
        """Answers the calls that have arrived and need no other site. The standby thread runs this."""
        try:
            self._receive(self._links.wait_for_any(self._list_silent_sites(), 0.0))
            for site in self._queues:
                if site != MAIN_RANK:
                    self._serve_independent_call(site)
        except PeerError as error:
            self._standby_error = error  # the script's thread raises it in `_fill_queues`
            raise

    def _serve_independent_call(self, site: int) -> None:
        """Answers the next request of ``site`` if it has arrived, and is a call outside of training."""
        queue = self._queues[site]
        if not queue:
            return
        head = queue[0]
        if isinstance(head.request, Call) and (head.step == OUTSIDE_LOOP or head.is_evaluation):
            # The script's thread may use the generator meanwhile, or change its training mode.
            result = self._generator.forward_on_copy(site, head.request)
            self._reply({site: result})

    def _explain_stall(self) -> None:
        """Logs once that a site has long been silent within an epoch. The standby thread runs this."""
        start_s = self._wait_start_s
        if start_s is None or self._has_explained_stall or self._epochs.until_step is None:
            return
        if time.monotonic() < start_s + _STALL_S:
            return
        site = self._links.awaited_peer or min(self._list_silent_sites(), default=None)
        self._has_explained_stall = True
        remedy = f"move that after the loop over gan.batches, or {GIVE_MAIN_DATA}"
        if MAIN_RANK in self._queues:
            remedy = "let all ranks take the same steps, and draw samples in eval mode under torch.no_grad()"
        LOG.warning(
            f"dance.gan: rank 0 has waited {_STALL_S:g} s for site {site}. If that site is in a "
            f"collective of the script, {remedy}"
        )

    def close(self, *, failed: bool) -> None:
        """Leaves the run.

        Unless the script has ``failed``, it first serves the sites until theirs have ended.
        """
        self.standby.stop()
        self._queues.pop(MAIN_RANK, None)
        self._is_closing = True
        if not failed:
            self._cluster.end_run(self._serve_to_end)
        self._links.close()
        self._cluster.close(finished=not failed)

    def _serve_in_epoch(self) -> bool:
        """Executes the next requests if the epoch is still running, and returns whether to go on."""
        if self._epochs.ended_epochs != self.progress.epoch:
            return False
        return self._serve_earliest()

    def _serve_to_end(self) -> None:
        """Serves until every site has sent `Close`, answers those, and waits for the sites to disconnect."""
        while self._serve_earliest():
            pass
        self._dismiss(self._queues)
        for site in self._queues:
            with suppress(PeerError):  # it hangs up when it has its answer
                self._links.receive(site)

    def _dismiss(self, sites: Iterable[int]) -> None:
        """Answers the `Close` of ``sites``."""
        self._links.send({site: [Part(None), encode_receipt(None)] for site in sites})

    def _serve_earliest(self) -> bool:
        """Executes the earliest requests; returns False if the scripts of all sites have ended."""
        if self._turns.extra_steps and self._epochs.until_step is not None and self._serve_scheduled():
            return True
        self._fill_queues()
        ended_sites = [site for site, queue in self._queues.items() if isinstance(queue[0].request, Close)]
        heads = {site: queue[0] for site, queue in self._queues.items() if site not in ended_sites}
        if not heads:
            return False
        earliest = min(heads.values(), key=lambda envelope: envelope.position)
        requests = select_joint_requests(heads, earliest, is_first_epoch=not self._division.weights)
        if ended_sites and any(not request.has_failed for request in narrow(requests, Begin).values()):
            self._dismiss(ended_sites)
            raise PeerError(f"attach: the script of site {ended_sites[0]} has ended; all need as many epochs")
        if earliest.step != OUTSIDE_LOOP:
            self.progress.step = earliest.step
        self._serve(list(requests))
        return True

    def _serve_scheduled(self) -> bool:
        """Executes the requests that the schedule chooses; returns False if it asks for the common order."""
        deadline_s = 0.0
        while self._queues:
            self._fill_queues(deadline_s)
            heads = {site: queue[0] for site, queue in self._queues.items() if queue}
            turn = self._turns.choose(heads, self._list_silent_sites(), self.progress.step, time.monotonic())
            if turn is None:
                break
            if isinstance(turn, Pause):
                deadline_s = turn.deadline_s
            else:
                self.progress.step = turn.step
                self._serve(turn.sites, is_aside=turn.is_aside)
                return True
        return False

    def _serve(self, sites: Sequence[int], *, is_aside: bool = False) -> None:
        """Executes and answers the next requests of ``sites``, which are of one type."""
        start_s = time.monotonic()
        requests = {site: self._queues[site][0].request for site in sites}
        self._reply(self._execute(requests, is_aside))
        self.busy_s += time.monotonic() - start_s

    def _execute(self, requests: Mapping[int, Request], is_aside: bool) -> Mapping[int, Answer]:
        """Returns the answers by site. Requests that run aside, those of a late site, take no step."""
        answer: Answer = None
        match next(iter(requests.values())):
            case Gradients() if is_aside:
                self._generator.add_feedback(narrow(requests, Gradients))
                answer = True
            case Change() | Step() if is_aside:
                pass
            case Call():
                if not self._queues[min(requests)][0].is_evaluation:  # which other sites may not await
                    self._mean_hub.average(self.progress.step, self._division.weights)
                    self._division.regroup()
                return self._generator.forward(narrow(requests, Call), self._turns.paces.slowdowns)
            case Aggregate():
                answer = self._may_gossip(narrow(requests, Aggregate))
            case Norms():
                return self._generator.compute_norms(narrow(requests, Norms))
            case Gradients():
                answer = self._backward(narrow(requests, Gradients))
            case Change():
                self._generator.change_gradients(narrow(requests, Change))
            case Step():
                # The schedulers of a site that has skipped steps are behind, however long its loader is.
                loader_lengths = {} if self._turns.extra_steps else self._epochs.loader_lengths
                self._generator.step(narrow(requests, Step), loader_lengths)
            case Begin():
                answer = self._plan_epoch(narrow(requests, Begin))
            case Done():
                answer = self._epochs.end_if_done(narrow(requests, Done), len(self._queues))
        return dict.fromkeys(requests, answer)

    def _may_gossip(self, requests: Mapping[int, Aggregate]) -> bool:
        """Returns whether all sites wait for a round of AC-GAN's gossip, so that none waits in vain."""
        ready_sites = [site for site, request in requests.items() if not request.is_idle]
        if ready_sites and len(requests) < len(self._queues):
            if not self._has_skipped_gossip:
                log_skipped_gossip(ready_sites, self.progress.step)
            self._has_skipped_gossip = True
            return False
        return bool(ready_sites)

    def _backward(self, requests: Mapping[int, Gradients]) -> bool:
        """Backpropagates the sites' gradients, and returns whether their GradScalers may take the step."""
        is_finite = self._generator.backward(requests, self._division.weights, self._turns.late_sites)
        if MAIN_RANK in requests:  # as under DDP, all ranks skip the step if one GradScaler has overflowed
            # A site that has overflowed sends no outputs.
            return is_finite and all(request.outputs for request in requests.values())
        return is_finite

    def _reply(self, answers: Mapping[int, Answer]) -> None:
        """Removes the answered requests from the queues, and replies to sites whose queue is now empty.

        A message that ends with a `Step` gets no reply. Rank 0 collects its own answers in `serve_main`.
        """
        messages = {}
        for site, answer in answers.items():
            envelope = self._queues[site].popleft()
            self._replies[site].append(encode_answer(envelope, answer))
            if self._queues[site] or (site != MAIN_RANK and isinstance(envelope.request, Step)):
                continue
            self._replies[site].append(encode_receipt(self._make_receipt(site)))
            if site != MAIN_RANK:
                messages[site] = self._replies.pop(site)
        if messages:
            self._links.send(messages)
        if self._turns.extra_steps:
            for site in answers:
                self._turns.paces.record_answer(site, time.monotonic())

    def _make_receipt(self, site: int) -> Receipt | None:
        failure = self._failures.pop(site)
        means = self._mean_hub.take_means(site)
        division = self._division.take_division(site, self._queues)
        if failure is None and not means and division is None and not self._turns.extra_steps:
            return None
        others_train = True
        if failure is not None:
            sound_sites = self._queues.keys() - self._failures.failed_sites
            others_train = any(self._division.weights.get(peer, 1.0) for peer in sound_sites)
        next_step = self._turns.find_next_step(site, self._epochs.until_step)
        is_excused = site in self._turns.excused_sites
        step = self._turns.get_step(site)
        return Receipt(step, next_step, failure, others_train, means, is_excused, division)

    def _fill_queues(self, deadline_s: float | None = None) -> None:
        """Waits until every site has a request, or with ``deadline_s`` at most so long for one message.

        Raises PeerError if a rank is lost or asks to join.
        """
        if self._standby_error is not None:
            raise self._standby_error
        earlier_wait_s = self._links.wait_s
        sites = self._list_silent_sites()
        self._wait_start_s = time.monotonic()
        try:
            if deadline_s is None:
                self._links.wait_for_all(sites)
            else:
                sites = self._links.wait_for_any(sites, deadline_s)
        finally:
            self._wait_start_s = None
        self._receive(sites)
        # On a slow link heartbeats queue behind messages, which must not make this rank count as lost.
        self._cluster.allow_heartbeat_delay(self._links.wait_s - earlier_wait_s)
        if not self._is_closing:
            self._cluster.check_membership()

    def _receive(self, sites: Iterable[int]) -> None:
        """Queues the requests of the next message of each of ``sites``."""
        for site in sites:
            header, envelopes = decode_requests(site, self._links.receive(site), self._generator.size)
            self._enqueue(site, header, envelopes)

    def _enqueue(self, site: int, header: Header, envelopes: Sequence[Envelope]) -> None:
        """Queues the requests of one message, and frees the autograd graphs that ``site`` no longer needs."""
        self._generator.free_graphs(site, header.live_calls)
        self._queues[site].extend(envelopes)
        self._replies[site] = []
        self.site_waits[site] = header.wait_ms / 1000
        if header.weight_change is not None:
            self._mean_hub.add(site, header.weight_change)
        if header.labels is not None:
            self._division.add_labels(site, header.labels)
        self.sectors.is_used = self.sectors.is_used or header.uses_sectors
        if self._turns.extra_steps:
            self._turns.paces.record_message(site, envelopes[-1], time.monotonic())
        last_envelope = envelopes[-1]
        is_training_call = isinstance(last_envelope.request, Call) and not last_envelope.is_evaluation
        if is_training_call and last_envelope.step > self._last_site_steps.get(site, OUTSIDE_LOOP):
            self._last_site_steps[site] = last_envelope.step
            self.site_steps[site] += 1

    def _plan_epoch(self, requests: Mapping[int, Begin]) -> EpochPlan | None:
        """Returns the answer to the sites that begin an epoch, or None if the run has no further epoch."""
        if self._is_closing or all(request.has_failed for request in requests.values()):
            return None
        epochs = {site: self._queues[site][0].epoch for site in requests}
        return self._epochs.plan(requests, epochs, len(self._queues))

    def status(self) -> MainStatus:
        """Returns the step and the epoch that sites adopt when they join a new group."""
        return {"round": self.progress.step, "epoch": max(self._epochs.ended_epochs, self.progress.epoch)}

    def rebuild(self, roster: Roster) -> None:
        """Connects to the sites of a new process group, and drops pending requests and autograd graphs."""
        self._links.close()
        check_main_is_present(roster)
        self._queues = {site: deque() for site in roster.nodes if site != MAIN_RANK}
        self._standby_error = None
        self._mean_hub.restart(roster.nodes)
        self._division.announce()  # the last one may not have arrived
        self._turns.late_sites.intersection_update(roster.nodes)
        for site in roster.joined:
            self._failures.pop(site)  # it may be of an earlier process
        for site in roster.nodes:
            self._generator.free_graphs(site, live_calls=[])
        self._links.connect(roster.group.message_group, roster.nodes, self._queues)

    def state_dict(self) -> GNodeState:
        return {**super().state_dict(), "joining": self.forward_passes.joining.state_dict()}

    def load_state_dict(self, state: ModelState) -> None:
        super().load_state_dict(state)
        self.forward_passes.joining.load_state_dict(cast(GNodeState, state)["joining"])

    def stats(self) -> RankStats:
        return self._links.stats(nodes=(MAIN_RANK, *self._queues))
