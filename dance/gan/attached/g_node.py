"""The G-Node: rank 0 of the model parallel layout, which answers the sites in the order of their batches."""

from __future__ import annotations

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TypeVar

from torch import Tensor

from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached import trees
from dance.gan.attached.advice import compare_layouts, compare_noise, log_catch_up
from dance.gan.attached.links import Links, Part
from dance.gan.attached.network import Network, check_main
from dance.gan.attached.protocol import (
    OUTSIDE_LOOP,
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
    Request,
    Step,
    decode_requests,
    encode_answer,
)
from dance.gan.attached.role import GIVE_MAIN_DATA, LOG, MAIN, Progress, Role, Side
from dance.gan.attached.served import ServedGenerator
from dance.gan.attached.standby import Standby

_COMPARED_STEPS = 10  # the bytes of so many steps are logged
_PATIENCE_S = 5.0  # beyond the usual wait, before rank 0 takes a call for one that only it makes
_STALL_S = 60.0
_R = TypeVar("_R", bound=Request)


class GNode(Role):
    """``averaging_nbytes`` is what the data parallel layout would send per step, for the line in the log."""

    takes_data = False

    def __init__(
        self,
        generator: Side,
        progress: Progress,
        network: Network,
        links: Links,
        averaging_nbytes: Callable[[int], float],
    ) -> None:
        super().__init__(generator, progress)
        self._network = network
        self._links = links
        self._averaging_nbytes = averaging_nbytes
        self._generator = ServedGenerator(generator.modules[0], generator.optimizers[0])
        self._queues: dict[int, deque[Envelope]] = {}
        self._replies: dict[int, list[Part]] = {}
        self._weights: dict[int, float] = {}  # of all sites so far, lost ones too
        self._loader_lengths: dict[int, int] = {}
        self._until_step: int | None = None  # the running epoch lasts at least so long
        self._ended_epochs = 0  # that the sites have been told are over
        self._main_step = OUTSIDE_LOOP  # the last batch in which rank 0 has stepped
        self._main_waits_s: deque[float] = deque([0.0], maxlen=32)
        self._awaited: tuple[int, float] | None = None  # a site, and since when
        self._has_explained_stall = False
        self._failure: PeerError | None = None  # that the standby thread has met
        self._is_closing = False
        self._first_traffic: tuple[int, int] | None = None  # step and bytes of the first site, for the log
        self._has_logged_traffic = False
        self.busy_s = 0.0
        """The time spent on executing requests."""
        self.standby = Standby(self._serve_independent_calls, self._explain_stall)

    def begin(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
        if weight:
            warnings.warn(
                "attach: rank 0 is the G-Node, and does not train on its loader; pass main_has_data=True to "
                "attach, or pass None there",
                stacklevel=3,
            )
        if self.progress.epoch < self.run_epoch:
            return
        self._ended_epochs = self.progress.epoch
        with self.standby.pause():
            while self._network.run(self._serve_in_epoch):
                pass

    def move_to(self, progress: Progress) -> None:
        """Is called before an epoch in which rank 0 is a site."""
        self.progress = replace(progress)
        self._ended_epochs = progress.epoch

    def serve_main(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        """Serves all sites until these requests of rank 0 are executed; returns the encoded answers."""
        start_s = time.monotonic()
        if MAIN not in self._queues:
            self._queues = {MAIN: deque(), **self._queues}
        self._enqueue(MAIN, header, [_detach_inputs(envelope) for envelope in envelopes])
        queue = self._queues[MAIN]
        while queue:
            head = queue[0]
            if self._may_be_preview(head) and not self._await_all_sites():
                self._reply(self._execute(head, {MAIN: head.request}))
                start_s = time.monotonic()
            else:
                self._serve_earliest()
        if isinstance(envelopes[-1].request, Step):
            self._main_step = envelopes[-1].step
        self._main_waits_s.append(time.monotonic() - start_s)
        return [trees.mapped(Tensor.detach, part.value) for part in self._replies.pop(MAIN)]

    def _may_be_preview(self, envelope: Envelope) -> bool:
        if not isinstance(envelope.request, Call):
            return False
        return not envelope.request.modes.is_grad_enabled or envelope.step == self._main_step

    def _await_all_sites(self) -> bool:
        """Returns False if a site stays silent: it may wait for rank 0 in a barrier of the script."""
        deadline_s = time.monotonic() + _PATIENCE_S + 3 * max(self._main_waits_s)
        return all(queue or self._links.poll(site, deadline_s) for site, queue in self._queues.items())

    def _serve_independent_calls(self) -> None:
        """Answers the calls that have arrived and need no other site. The standby thread runs this."""
        try:
            for site, queue in self._queues.items():
                if site != MAIN and not queue and self._links.poll(site):
                    self._receive(site)
                if site == MAIN or not queue:
                    continue
                head = queue[0]
                if isinstance(head.request, Call) and (head.step == OUTSIDE_LOOP or head.is_evaluation):
                    self._reply({site: self._generator.forward_on_copy(site, head.request)})
        except PeerError as error:
            self._failure = error
            raise

    def _explain_stall(self) -> None:
        site, since_s = self._awaited or (MAIN, time.monotonic())
        if self._has_explained_stall or self._until_step is None or time.monotonic() < since_s + _STALL_S:
            return
        self._has_explained_stall = True
        remedy = f"move that after the loop over gan.batches, or {GIVE_MAIN_DATA}"
        if MAIN in self._queues:
            remedy = "let all ranks take the same steps, and draw samples in eval mode under torch.no_grad()"
        LOG.warning(
            f"dance.gan: rank 0 has waited {_STALL_S:g} s for site {site}. If that site is in a collective "
            f"of the script, {remedy}"
        )

    def close(self, *, failed: bool) -> None:
        self.standby.stop()
        self._queues.pop(MAIN, None)
        self._is_closing = True
        if not failed:
            with suppress(PeerError):
                self._serve_to_end()
        self._links.close()
        self._network.close()

    def _serve_in_epoch(self) -> bool:
        if self._ended_epochs != self.progress.epoch:
            return False
        return self._serve_earliest()

    def _serve_to_end(self) -> None:
        while self._serve_earliest():
            pass
        self._dismiss(self._queues)
        for site in self._queues:
            with suppress(PeerError):  # it hangs up when it has its answer
                self._links.receive(site)

    def _dismiss(self, sites: Iterable[int]) -> None:
        """Answers the `Close` of ``sites``."""
        self._links.send({site: [Part(None)] for site in sites})

    def _serve_earliest(self) -> bool:
        """Executes the earliest requests; returns False if the scripts of all sites have ended."""
        self._fill_queues()
        ended_sites = [site for site, queue in self._queues.items() if isinstance(queue[0].request, Close)]
        heads = {site: queue[0] for site, queue in self._queues.items() if site not in ended_sites}
        if not heads:
            return False
        earliest = min(heads.values(), key=lambda envelope: envelope.position)
        if ended_sites and isinstance(earliest.request, Begin):
            self._dismiss(ended_sites)
            raise PeerError(f"attach: the script of site {ended_sites[0]} has ended; all need as many epochs")
        if earliest.step != OUTSIDE_LOOP:
            self.progress.step = earliest.step
        requests = {site: head.request for site, head in heads.items() if head.position == earliest.position}
        if not self._weights and isinstance(earliest.request, Begin):  # they may resume from different epochs
            requests = {site: head.request for site, head in heads.items() if isinstance(head.request, Begin)}
        start_s = time.monotonic()
        answers = self._execute(earliest, requests)
        self._reply(answers)
        self.busy_s += time.monotonic() - start_s
        return True

    def _execute(self, earliest: Envelope, requests: Mapping[int, Request]) -> Mapping[int, Answer]:
        """Executes ``requests``, which all have the position of ``earliest``; returns the answers by site."""
        answer: Answer = None
        match earliest.request:
            case Call():
                return self._generator.forward(_select(requests, Call))
            case Norms():
                return self._generator.compute_norms(_select(requests, Norms))
            case Gradients():
                answer = self._backward(_select(requests, Gradients))
            case Change():
                self._generator.change_gradients(_select(requests, Change))
            case Step():
                self._generator.step(_select(requests, Step), self._loader_lengths)
            case Begin():
                answer = self._plan_epoch(_select(requests, Begin))
            case Done():
                answer = self._end_epoch_if_done(_select(requests, Done))
        return dict.fromkeys(requests, answer)

    def _backward(self, requests: Mapping[int, Gradients]) -> bool:
        is_finite = self._generator.backward(requests, self._weights)
        if MAIN in requests:  # as under DDP, all ranks skip the step if one GradScaler has overflowed
            return is_finite and all(request.outputs for request in requests.values())
        return is_finite

    def _reply(self, answers: Mapping[int, Answer]) -> None:
        """Sends a site its answers once all requests of its message have one."""
        messages = {}
        for site, answer in answers.items():
            envelope = self._queues[site].popleft()
            self._replies[site].append(encode_answer(envelope, answer))
            if site != MAIN and not self._queues[site] and not isinstance(envelope.request, Step):
                messages[site] = self._replies.pop(site)
        self._links.send(messages)

    def _fill_queues(self) -> None:
        """Waits until every site has a request."""
        if self._failure is not None:
            raise self._failure
        earlier_wait_s = self._links.wait_s
        for site, queue in self._queues.items():
            if not queue:
                self._awaited = site, time.monotonic()
                try:
                    self._receive(site)
                finally:
                    self._awaited = None
        self._network.allow(self._links.wait_s - earlier_wait_s)
        if not self._is_closing:
            self._network.check()

    def _receive(self, site: int) -> None:
        header, envelopes = decode_requests(site, self._links.receive(site), self._generator.size)
        self._enqueue(site, header, envelopes)
        if site == min(self._queues.keys() - {MAIN}):
            self._log_traffic(envelopes[-1].step, header.traffic_nbytes)

    def _enqueue(self, site: int, header: Header, envelopes: Sequence[Envelope]) -> None:
        self._generator.free_graphs(site, header.live_calls)
        self._queues[site].extend(envelopes)
        self._replies[site] = []
        self.site_waits[site] = header.wait_ms / 1000

    def _log_traffic(self, step: int, nbytes: int) -> None:
        if self._has_logged_traffic or step == OUTSIDE_LOOP:
            return
        if self._first_traffic is None:
            self._first_traffic = (step, nbytes)
        first_step, first_nbytes = self._first_traffic
        if step >= first_step + _COMPARED_STEPS:
            nbytes_per_step = (nbytes - first_nbytes) / (step - first_step)
            peers = len(self._queues.keys() - {MAIN})
            compare_layouts("model-parallel", nbytes_per_step, self._averaging_nbytes(peers))
            self._has_logged_traffic = True

    def _plan_epoch(self, requests: Mapping[int, Begin]) -> EpochPlan | None:
        if self._is_closing:
            return None
        for site, request in requests.items():
            self._weights[site] = request.weight
            self._loader_lengths[site] = request.loader_length
        resume_at = None
        if self._until_step is None:  # otherwise these sites join a running epoch
            resume_at = self._align_progress(requests)
            if self.progress.epoch == 0:
                digests = {site: request.noise_digest for site, request in requests.items() if request.weight}
                compare_noise(digests)
            epoch_length = max(request.loader_length for request in requests.values())
            self._until_step = self.progress.step + epoch_length
        max_weight = max(self._weights.get(site, 0.0) for site in self._queues)
        weights = dict(self._weights)
        self.sectors.set_weights(weights)
        return EpochPlan(self._until_step, max_weight, weights, resume_at)

    def _align_progress(self, requests: Mapping[int, Begin]) -> tuple[int, int] | None:
        """If the ranks differ in epoch and step, moves to the latest ones and returns them."""
        points = {site: (self._queues[site][0].epoch, request.step) for site, request in requests.items()}
        points[MAIN] = (self.progress.epoch, self.progress.step)
        if len(requests) == len(self._queues):
            if len(set(points.values())) == 1:
                return None
            if self.progress.step > 0:  # an untrained generator must not take the place of a trained one
                log_catch_up(points)
                self.run_epoch, self.progress.step = max(points.values())
                self._ended_epochs = self.run_epoch
                return self.run_epoch, self.progress.step
        listing = ", ".join(
            f"rank {rank} at epoch {epoch} and step {step}" for rank, (epoch, step) in sorted(points.items())
        )
        raise ValueError(
            f"attach: the ranks are not at the same point of the run: {listing}; call gan.batches at all "
            "ranks, and load the newest state of each one, that of rank 0 too"
        )

    def _end_epoch_if_done(self, requests: Mapping[int, Done]) -> bool:
        done_sites = [site for site, request in requests.items() if request.is_done]
        if len(done_sites) < len(self._queues):
            return False
        self._ended_epochs += 1
        self._until_step = None
        return True

    def status(self) -> Mapping[str, int]:
        return {"round": self.progress.step, "epoch": max(self._ended_epochs, self.progress.epoch)}

    def rebuild(self, roster: Roster) -> None:
        self._links.close()
        check_main(roster)
        self._queues = {site: deque() for site in roster.nodes[1:]}
        self._failure = None
        for site in roster.nodes:
            self._generator.free_graphs(site, live_calls=[])
        self._links.connect(roster.group.process_group, roster.nodes, self._queues)

    def stats(self) -> dict[str, object]:
        return {**self._links.stats(), "nodes": (MAIN, *self._queues)}


def _detach_inputs(envelope: Envelope) -> Envelope:
    if not isinstance(envelope.request, Call):
        return envelope
    inputs = trees.mapped(lambda tensor: tensor.detach().clone(), envelope.request.inputs)
    return replace(envelope, request=replace(envelope.request, inputs=inputs))


def _select(requests: Mapping[int, Request], request_type: type[_R]) -> dict[int, _R]:
    return {site: request for site, request in requests.items() if isinstance(request, request_type)}
