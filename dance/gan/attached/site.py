"""A site of the model parallel layout: it has data and a discriminator, and asks the G-Node for samples."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from torch.optim import Optimizer

from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached import trees
from dance.gan.attached.advice import noise_digest
from dance.gan.attached.discriminators import Discriminators
from dance.gan.attached.links import Links, Part
from dance.gan.attached.network import Network, check_main
from dance.gan.attached.remote import RemoteGenerator
from dance.gan.attached.role import MAIN, OTHER_LAYOUT, Progress, Role, Side

_KINDS = {"call": "input", "gradients": "feedback"}
_IN_EPOCH: WeakSet[Site] = WeakSet()  # rank 0 serves only the generator whose loop it is in


class Site(Role):
    """It implements `remote.Requests`, and is the replica that `Recovery` rebuilds."""

    def __init__(
        self,
        generator: Side,
        discriminator: Side,
        progress: Progress,
        network: Network,
        links: Links,
        *,
        every: int,
        noise_only: bool,
    ) -> None:
        super().__init__(discriminator, progress)
        self._network, self._links, self._g_optimizer = network, links, generator.optimizers[0]
        self._generator = RemoteGenerator(generator.modules[0], self._g_optimizer, self, noise_only)
        self._gossip = Discriminators(discriminator, links, every)
        self._queue: list[Part] = []
        self._needed: set[int] = set()  # the calls that queued feedback refers to
        self._nodes: tuple[int, ...] = ()
        self._has_asked = self._is_waiting = False
        network.start(self)

    @property
    def is_exact(self) -> bool:
        return len(self._nodes) == 2 and self._links.codecs.is_exact

    def tell(self, name: str, facts: Any, values: Any = None) -> None:
        self._queue += self._parts(name, facts, values)

    def ask(self, *requests: tuple[str, Any, Any]) -> list[Any]:
        if _IN_EPOCH and self not in _IN_EPOCH:
            raise RuntimeError(
                "attach: this loop calls the generator of another attach, but the G-Node serves one "
                f"generator; list both in one call, and {OTHER_LAYOUT}"
            )
        return self._network.run(partial(self._ask, *requests))

    def _parts(self, name: str, facts: Any, values: Any) -> list[Part]:
        if name == "gradients":
            self._needed |= {number for places in facts["places"] for number, _ in places}
        place = self.progress.epoch, self.progress.step if self in _IN_EPOCH else -1
        return [Part((*place, name, facts)), Part(values, _KINDS.get(name, ""))]

    def _ask(self, *requests: tuple[str, Any, Any]) -> list[Any]:
        """After a failure only ``requests`` are repeated: the G-Node may have executed the queued ones."""
        if self._is_waiting:  # the script has caught Ctrl-C, and goes on
            self._links.receive(MAIN)
        parts, self._queue = [*self._queue, *(p for each in requests for p in self._parts(*each))], []
        live, self._needed = sorted({*self._generator.live_calls(), *self._needed}), set()
        counts, before_s = self._links.counts.of(), self._links.wait_s
        self._links.send({MAIN: [Part((live, counts.sent_bytes + counts.received_bytes)), *parts]})
        self._is_waiting = True
        answers = self._links.receive(MAIN, self._generator.device)
        self._is_waiting, self._has_asked = False, True
        self._network.allow(self._links.wait_s - before_s)
        return answers[-len(requests) :]

    def begin(self, length: int, weight: float) -> int | None:
        def ask() -> Any:
            facts = {"length": length, "weight": weight, "step": self.progress.step, "noise": noise_digest()}
            return None if self.progress.epoch < self.run_epoch else self._ask(("begin", facts, None))[0]

        if (answer := self._network.run(ask)) is None:
            return None
        until, heaviest = answer
        self._gossip.factor = weight / heaviest if heaviest else 1.0
        _IN_EPOCH.add(self)
        return int(until)

    def is_over(self, done: bool) -> bool:
        return self._network.run(partial(self._before_batch, done))

    def leave(self) -> bool:
        if self._is_waiting:
            raise PeerError("attach: a request to the G-Node was interrupted")
        return self._before_batch(True)

    def _before_batch(self, done: bool) -> bool:
        # An answer shows that all sites have reached the last batch, and so have sent their gossip.
        must_ask = done or not self._has_asked
        if self.progress.epoch < self.run_epoch or (must_ask and self._ask(("done", done, None))[0]):
            self.run_epoch = max(self.run_epoch, self.progress.epoch + 1)
            self._gossip.finish()
            _IN_EPOCH.discard(self)
        else:
            self._gossip.step(self.progress.step)
        self._generator.next_batch()
        self._has_asked = False
        return self not in _IN_EPOCH

    def notice(self, optimizer: Optimizer) -> None:
        raise RuntimeError(
            f"attach: this site steps a third optimizer ({type(optimizer).__name__}), whose parameters "
            "nobody shares. If it trains another discriminator, pass attach lists of discriminators and of "
            "their optimizers. If it trains a second generator or an encoder, list that with the generator, "
            f"and {OTHER_LAYOUT}"
        )

    def status(self) -> Mapping[str, Any]:
        return {"round": self.progress.step}

    def rebuild(self, roster: Roster) -> None:
        self._links.close()
        check_main(roster)
        latest = max((each["round"] for each in roster.statuses.values()), default=0)
        peers = self._gossip.restart(roster, latest + 1 if roster.statuses else 0)
        if MAIN in roster.statuses:
            self.run_epoch = roster.statuses[MAIN]["epoch"]
        if self._links.node in roster.joined and latest:
            self.progress.step, self.has_joined = latest, True
        self._nodes, self._queue, self._is_waiting = roster.nodes, [], False
        self._links.connect(roster.group.process_group, roster.nodes, [MAIN, *peers])

    def state_dict(self) -> dict[str, Any]:
        groups = [{k: v for k, v in each.items() if k != "params"} for each in self._g_optimizer.param_groups]
        remote = {"groups": trees.mapped(lambda each: each.clone(), groups), "steps": self._generator.steps}
        return {**super().state_dict(), "gossip": self._gossip.state_dict(), "generator": remote}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        for own, saved in zip(self._g_optimizer.param_groups, state["generator"]["groups"], strict=True):
            own.update(saved)
        self._generator.steps = state["generator"]["steps"]
        if not self.has_joined:
            self._gossip.load_state_dict(state["gossip"])

    def stats(self) -> dict[str, Any]:
        return {**self._links.stats(), "nodes": self._nodes}

    def close(self, *, failed: bool) -> None:
        _IN_EPOCH.discard(self)
        if not failed and not self._is_waiting:
            with suppress(PeerError):
                self._ask(("close", None, None))
        self._links.close()
        self._network.close()
