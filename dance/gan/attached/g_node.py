"""The G-Node: rank 0 of the model parallel layout, which answers the sites in the order of their batches."""

from __future__ import annotations

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TypeVar

from dance.distributed.recovery import Roster
from dance.errors import PeerError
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
    Norms,
    Request,
    Step,
    decode_requests,
    encode_answer,
)
from dance.gan.attached.role import MAIN, Progress, Role, Side
from dance.gan.attached.served import ServedGenerator

_COMPARED_STEPS = 10  # the bytes of so many steps are logged
# After the sites have stopped early, rank 0 passes through its remaining epochs, and then saves. Its loop
# counts as endless only beyond both of these limits.
_MAX_IDLE_EPOCHS = 1000
_MAX_IDLE_S = 10.0
_R = TypeVar("_R", bound=Request)


class GNode(Role):
    """``averaging_nbytes`` is what the data parallel layout would send per step, for the line in the log."""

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
        self._idle_epochs = 0  # since the scripts of all sites have ended
        self._idle_since_s = 0.0
        self._is_closing = False
        self._first_traffic: tuple[int, int] | None = None  # step and bytes of the first site, for the log
        self._has_logged_traffic = False
        network.start(self)

    def begin(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
        if weight:
            warnings.warn(
                "attach: rank 0 is the G-Node, and does not train on its loader; pass None there, and give "
                "that data to a site",
                stacklevel=3,
            )
        if self.progress.epoch < self.run_epoch:
            return
        self._ended_epochs = self.progress.epoch
        while self._network.run(self._serve_in_epoch):
            pass
        if self._ended_epochs == self.progress.epoch:
            self._count_idle_epoch()
        else:
            self._idle_epochs = 0

    def _count_idle_epoch(self) -> None:
        """Raises RuntimeError if rank 0 keeps looping although the scripts of all sites have ended."""
        if self._idle_epochs == 0:
            self._idle_since_s = time.monotonic()
        self._idle_epochs += 1
        idle_s = time.monotonic() - self._idle_since_s
        if self._idle_epochs > _MAX_IDLE_EPOCHS and idle_s >= _MAX_IDLE_S:
            raise RuntimeError(
                f"attach: the scripts of all sites have ended after {self.progress.step} steps, but rank 0 "
                "keeps calling gan.batches. It never runs the body of that loop, so a counter there does "
                'not advance; count with gan.stats()["steps"], which advances at every rank'
            )

    def close(self, *, failed: bool) -> None:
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
        answers = self._execute(earliest, requests)
        self._reply(answers)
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
                answer = self._generator.backward(_select(requests, Gradients), self._weights)
            case Change():
                self._generator.change_gradients(_select(requests, Change))
            case Step():
                self._generator.step(_select(requests, Step), self._loader_lengths)
            case Begin():
                answer = self._plan_epoch(_select(requests, Begin))
            case Done():
                answer = self._end_epoch_if_done(_select(requests, Done))
        return dict.fromkeys(requests, answer)

    def _reply(self, answers: Mapping[int, Answer]) -> None:
        """Sends a site its answers once all requests of its message have one."""
        messages = {}
        for site, answer in answers.items():
            envelope = self._queues[site].popleft()
            self._replies[site].append(encode_answer(envelope, answer))
            if not self._queues[site]:
                messages[site] = self._replies.pop(site)
        self._links.send(messages)

    def _fill_queues(self) -> None:
        """Waits until every site has a request."""
        earlier_wait_s = self._links.wait_s
        for site, queue in self._queues.items():
            if not queue:
                self._receive(site)
        self._network.allow(self._links.wait_s - earlier_wait_s)
        if not self._is_closing:
            self._network.check()

    def _receive(self, site: int) -> None:
        message = self._links.receive(site, self._generator.device)
        header, envelopes = decode_requests(site, message, self._generator.size)
        self._generator.free_graphs(site, header.live_calls)
        self._queues[site].extend(envelopes)
        self._replies[site] = []
        self.site_waits[site] = header.wait_ms / 1000
        if site == min(self._queues):
            self._log_traffic(envelopes[-1].step, header.traffic_nbytes)

    def _log_traffic(self, step: int, nbytes: int) -> None:
        if self._has_logged_traffic or step == OUTSIDE_LOOP:
            return
        if self._first_traffic is None:
            self._first_traffic = (step, nbytes)
        first_step, first_nbytes = self._first_traffic
        if step >= first_step + _COMPARED_STEPS:
            nbytes_per_step = (nbytes - first_nbytes) / (step - first_step)
            compare_layouts("model-parallel", nbytes_per_step, self._averaging_nbytes(len(self._queues)))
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
        for site in self._queues:
            self._generator.free_graphs(site, live_calls=[])
        self._links.connect(roster.group.process_group, roster.nodes, self._queues)

    def stats(self) -> dict[str, object]:
        return {**self._links.stats(), "nodes": (MAIN, *self._queues)}


def _select(requests: Mapping[int, Request], request_type: type[_R]) -> dict[int, _R]:
    return {site: request for site, request in requests.items() if isinstance(request, request_type)}
