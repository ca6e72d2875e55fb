"""A site of the model parallel layout: it has data and a discriminator, and asks the G-Node for samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar
from weakref import WeakSet

import torch
from torch.optim import Optimizer

from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached import trees
from dance.gan.attached.advice import noise_digest
from dance.gan.attached.discriminators import Discriminators
from dance.gan.attached.links import Links
from dance.gan.attached.network import Network, check_main
from dance.gan.attached.protocol import (
    OUTSIDE_LOOP,
    Begin,
    Close,
    Done,
    Envelope,
    EpochPlan,
    Gradients,
    Header,
    Request,
    Step,
    decode_answer,
    encode_requests,
)
from dance.gan.attached.remote import RemoteGenerator
from dance.gan.attached.role import LOG, MAIN, OTHER_LAYOUT, Progress, Role, Side

_IN_EPOCH: WeakSet[Site] = WeakSet()  # rank 0 serves only the generator whose loop it is in
_T = TypeVar("_T")


@dataclass(frozen=True, kw_only=True)
class SiteOptions:
    """Arguments of `attach`."""

    every: int | None
    noise_only: bool
    main_has_data: bool


class Site(Role):
    """It implements `remote.Requests`, and is the replica that `Recovery` rebuilds."""

    _generator_class = RemoteGenerator

    def __init__(
        self,
        generator: Side,
        discriminator: Side,
        progress: Progress,
        network: Network,
        links: Links,
        *,
        options: SiteOptions,
    ) -> None:
        super().__init__(discriminator, progress)
        self._discriminator = discriminator
        self._network = network
        self._links = links
        self._g_optimizer = generator.optimizers[0]
        self._generator = self._generator_class(
            generator.modules[0], self._g_optimizer, self, self.sectors, options.noise_only
        )
        self._gossip = Discriminators(discriminator, links, options.every, self.sectors)
        self._queue: list[Envelope] = []
        self._nodes: tuple[int, ...] = ()
        self._has_begun = False  # an epoch
        self._has_main_ended = False
        self._has_asked = False  # in this batch
        self._is_waiting = False  # for a reply
        self._main_has_data = options.main_has_data

    @property
    def is_exact(self) -> bool:
        return len(self._nodes) == 2 and not self._main_has_data and self._links.codecs.is_exact

    def tell(self, request: Request) -> None:
        step = self.progress.step if self in _IN_EPOCH else OUTSIDE_LOOP
        self._queue.append(Envelope(self.progress.epoch, step, request))

    def step(self, request: Step) -> None:
        self.tell(request)
        if self._main_has_data:  # the script of rank 0 waits in its own step
            self._run(self._exchange)

    def _run(self, work: Callable[[], _T]) -> _T:
        return self._network.run(work)

    def ask(self, answer_type: type[_T], *requests: Request) -> list[_T]:
        if _IN_EPOCH and self not in _IN_EPOCH:
            raise RuntimeError(
                "attach: this loop calls the generator of another attach, but the G-Node serves one "
                f"generator; list both in one call, and {OTHER_LAYOUT}"
            )
        answers = self._run(partial(self._exchange, *requests))
        return [decode_answer(answer_type, answer) for answer in answers]

    def _exchange(self, *requests: Request) -> list[object]:
        """Sends the queue and ``requests``, and returns the encoded answers to the latter.

        After a failure only ``requests`` are repeated: the G-Node may have executed the queued ones.
        """
        for request in requests:
            self.tell(request)
        if not self._queue:
            return []
        header = self._make_header()
        envelopes = self._queue
        self._queue = []
        answers = self._deliver(header, envelopes)
        if len(answers) < len(requests):
            raise PeerError(f"node {MAIN} sent an invalid message: it lacks an answer")
        if requests and not envelopes[-1].is_evaluation:
            self._has_asked = True
        return answers[len(answers) - len(requests) :]

    def _deliver(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        if self._is_waiting:  # the script has caught Ctrl-C, and goes on
            self._links.receive(MAIN)
            self._is_waiting = False
        earlier_wait_s = self._links.wait_s
        self._links.send({MAIN: encode_requests(header, envelopes)})
        if isinstance(envelopes[-1].request, Step):
            return []
        self._is_waiting = True
        answers = self._links.receive(MAIN)
        self._is_waiting = False
        self._network.allow(self._links.wait_s - earlier_wait_s)
        return answers

    def _make_header(self) -> Header:
        live_calls = self._generator.get_live_calls()
        for envelope in self._queue:
            if isinstance(envelope.request, Gradients):
                for outputs in envelope.request.outputs:
                    live_calls.update(number for number, _ in outputs)
        traffic = self._links.counts.of()
        wait_ms = round(1000 * self._links.wait_s)
        return Header(sorted(live_calls), traffic.sent_bytes + traffic.received_bytes, wait_ms)

    def begin(self, length: int, weight: float) -> int | None:
        plan = self._run(partial(self._ask_for_plan, length, weight))
        if plan is None:
            return None
        if plan.resume_at is not None:
            self.run_epoch, self.progress.step = plan.resume_at
            self._gossip.forget_copies()
            if self.progress.epoch < self.run_epoch:
                return None
        self._gossip.factor = weight / plan.max_weight if plan.max_weight else 1.0
        self.sectors.set_weights(plan.weights)
        self._has_begun = True
        _IN_EPOCH.add(self)
        return plan.until_step

    def _ask_for_plan(self, length: int, weight: float) -> EpochPlan | None:
        if self.progress.epoch < self.run_epoch or self._has_main_ended:
            return None
        [answer] = self._exchange(Begin(length, float(weight), self.progress.step, noise_digest()))
        if answer is None:
            LOG.warning("dance.gan: the script of rank 0 has ended, so gan.batches yields nothing more")
            self._has_main_ended = True
            return None
        return decode_answer(EpochPlan, answer)

    def is_over(self, done: bool) -> bool:
        _IN_EPOCH.add(self)
        return self._run(partial(self._prepare_batch, done))

    def leave(self) -> bool | None:
        if MAIN in self.sectors.weights:  # after an exception here, the others may be in a collective
            self._end_loop()
            return None
        if self._is_waiting:
            raise PeerError("attach: a request to the G-Node was interrupted")
        return self._prepare_batch(done=True)

    def _prepare_batch(self, done: bool) -> bool:
        """Gossips before the next batch, or ends the epoch; returns whether it has ended."""
        if self._ask_if_over(done):
            self.run_epoch = max(self.run_epoch, self.progress.epoch + 1)
            self._gossip.finish()
            self._end_loop()
        else:
            self._gossip.step(self.progress.step)
            self._generator.start_batch()
        self._has_asked = False
        return self not in _IN_EPOCH

    def _end_loop(self) -> None:
        _IN_EPOCH.discard(self)
        self._generator.end_loop()

    def _ask_if_over(self, done: bool) -> bool:
        if self.progress.epoch < self.run_epoch:
            return True
        # An answer shows that all sites have reached the last batch, and so have sent their gossip.
        if self._has_asked and not done:
            return False
        [answer] = self._exchange(Done(done))
        return decode_answer(bool, answer)

    def notice(self, optimizer: Optimizer) -> None:
        raise RuntimeError(
            f"attach: this site steps a third optimizer ({type(optimizer).__name__}), whose parameters "
            "nobody shares. If it trains another discriminator, pass attach lists of discriminators and of "
            "their optimizers. If it trains a second generator or an encoder, list that with the generator, "
            f"and {OTHER_LAYOUT}"
        )

    def status(self) -> Mapping[str, int]:
        return {"round": self.progress.step}

    def rebuild(self, roster: Roster) -> None:
        self._links.close()
        check_main(roster)
        latest_step = max((status["round"] for status in roster.statuses.values()), default=0)
        first_gossip_step = latest_step + 1 if roster.statuses else 0
        sites = roster.nodes if self._main_has_data else roster.nodes[1:]
        neighbours = self._gossip.restart(roster, sites, first_gossip_step)
        if MAIN in roster.statuses:
            self.run_epoch = roster.statuses[MAIN]["epoch"]
        if self._links.node in roster.joined and latest_step:
            self.progress.step = latest_step
            self.has_joined = True
        self._nodes = roster.nodes
        self._queue = []
        self._is_waiting = False
        self._connect(roster, neighbours)

    def _connect(self, roster: Roster, neighbours: Sequence[int]) -> None:
        self._links.connect(roster.group.process_group, roster.nodes, {MAIN, *neighbours})

    def restore_discriminator(self, state: Mapping[str, Any]) -> None:
        """Takes back a trained discriminator, in place of the one that a peer has sent at the start."""
        self._discriminator.load_state_dict(state)
        self._gossip.load_state_dict(None)

    def state_dict(self) -> dict[str, Any]:
        groups = [
            {name: value for name, value in group.items() if name != "params"}
            for group in self._g_optimizer.param_groups
        ]
        state = super().state_dict()
        state["gossip"] = self._gossip.state_dict()
        state["generator"] = {"groups": trees.mapped(torch.clone, groups), "steps": self._generator.steps}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        # With sectors a returning site's discriminator suits its data, and that of a peer does not.
        self.side.load_state_dict(state, weights=self.sectors.is_used or not self.has_joined)
        saved_groups = state["generator"]["groups"]
        for group, saved_group in zip(self._g_optimizer.param_groups, saved_groups, strict=True):
            group.update(saved_group)
        self._generator.steps = state["generator"]["steps"]
        if not self.has_joined:
            self._gossip.load_state_dict(state["gossip"])

    def stats(self) -> dict[str, object]:
        return {**self._links.stats(), "nodes": self._nodes}

    def close(self, *, failed: bool) -> None:
        _IN_EPOCH.discard(self)
        # The neighbours of a site that has joined wait for its gossip, until it trains or hangs up.
        is_awaited = self.has_joined and not self._has_begun
        if not failed and not self._is_waiting and not is_awaited:
            with suppress(PeerError):
                self._exchange(Close())
        self._links.close()
        self._network.close()
