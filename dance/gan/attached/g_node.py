"""The G-Node: rank 0 of the model parallel layout, which answers the sites in the order of their batches."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.advice import compare_layouts, compare_noise
from dance.gan.attached.links import Links, Part
from dance.gan.attached.network import Network, check_main
from dance.gan.attached.role import MAIN, Progress, Role, Side
from dance.gan.attached.served import Asked, Request, ServedGenerator

# Within a batch, a request waits until no site has an earlier one. So sites that make extra calls or skip a
# step stay in lockstep, and the result does not depend on the order in which messages arrive.
_ORDER = ("done", "call", "gradients", "norms", "change", "step", "begin", "close")
_COMPARED_STEPS = 10  # the bytes of so many steps are logged


class GNode(Role):
    """``averaging_nbytes`` is what the data parallel layout would send a step, for the line in the log."""

    def __init__(
        self,
        generator: Side,
        progress: Progress,
        network: Network,
        links: Links,
        averaging_nbytes: Callable[[int], float],
    ) -> None:
        super().__init__(generator, progress)
        self._network, self._links, self._averaging_nbytes = network, links, averaging_nbytes
        self._generator = ServedGenerator(generator.modules[0], generator.optimizers[0])
        self._queues: dict[int, deque[Request]] = {}
        self._answers: dict[int, list[Part]] = {}
        self._until: int | None = None  # the least last step of the running epoch
        self._ended, self._is_closing = 0, False  # the epochs that the sites have been told are over
        self._first: tuple[int, int] | None = None  # step and bytes of the first site, for the log
        self._has_reported = False
        network.start(self)

    def begin(self, length: int, weight: float) -> None:
        """Serves the sites for a whole epoch."""
        if weight:
            warnings.warn(
                "attach: rank 0 is the G-Node, and does not train on its loader; pass None there, and give "
                "that data to a site",
                stacklevel=3,
            )
        self._ended = self.progress.epoch
        while self._network.run(lambda: self._ended == self.progress.epoch and self._advance()):
            pass

    def close(self, *, failed: bool) -> None:
        self._is_closing = True
        with suppress(PeerError):
            while not failed and self._advance():
                pass
            for site in () if failed else self._queues:  # it hangs up when it has its answer
                with suppress(PeerError):
                    self._links.receive(site)
        self._links.close()
        self._network.close()

    def _advance(self) -> bool:
        """Executes the earliest requests; returns False if the scripts of all sites have ended."""
        before_s = self._links.wait_s
        for site in [site for site, queue in self._queues.items() if not queue]:
            self._receive(site)
        self._network.allow(self._links.wait_s - before_s)
        if not self._is_closing:
            self._network.check()
        ended = [site for site, queue in self._queues.items() if queue[0].name == "close"]
        heads = {site: queue[0] for site, queue in self._queues.items() if site not in ended}
        if not heads:
            if self._is_closing:
                self._links.send({site: [Part(None)] for site in ended})
            return False
        earliest = min(map(_place, heads.values()))
        asked = {site: each for site, each in heads.items() if _place(each) == earliest}
        name = _ORDER[earliest[-1]]
        if ended and name == "begin":
            self._links.send({site: [Part(None)] for site in ended})
            raise PeerError(f"attach: the script of site {ended[0]} has ended; all need as many epochs")
        if earliest[1] >= 0:
            self.progress.step = earliest[1]
        own = {"begin": self._begin, "done": self._done}
        answers = (own.get(name) or getattr(self._generator, name))(asked) or dict.fromkeys(asked)
        for site in asked:
            self._queues[site].popleft()
            self._answers[site].append(Part(answers[site], "sample" if name == "call" else ""))
        complete = {site: self._answers.pop(site) for site in asked if not self._queues[site]}
        self._links.send(complete)
        return True

    def _receive(self, site: int) -> None:
        received = self._links.receive(site, self._generator.device)
        try:
            (live, nbytes), *parts = received
            pairs = zip(parts[::2], parts[1::2], strict=True)
            requests = [Request(int(e), int(s), name, facts, values) for (e, s, name, facts), values in pairs]
            if not requests or any(each.name not in _ORDER for each in requests):
                raise ValueError("an unknown request")
            self._generator.keep(site, live)
        except (TypeError, ValueError) as error:
            raise PeerError(f"node {site} sent an invalid message: {error!r:.200}") from error
        self._queues[site], self._answers[site] = deque(requests), []
        if site == min(self._queues) and requests[-1].step >= 0 and not self._has_reported:
            self._report(requests[-1].step, nbytes)

    def _report(self, step: int, nbytes: int) -> None:
        self._first = first_step, first_nbytes = self._first or (step, nbytes)
        if step >= first_step + _COMPARED_STEPS:
            used = (nbytes - first_nbytes) / (step - first_step)
            compare_layouts("model-parallel", used, self._averaging_nbytes(len(self._queues)))
            self._has_reported = True

    def _begin(self, asked: Asked) -> Mapping[int, Any] | None:
        if self._is_closing:
            return None
        self._generator.weights |= {site: float(each.facts["weight"]) for site, each in asked.items()}
        if self._until is None:
            places = {site: (each.epoch, each.facts["step"]) for site, each in asked.items()}
            places[MAIN] = self.progress.epoch, self.progress.step
            if len({*places.values()}) > 1 or len(asked) < len(self._queues):
                at = ", ".join(f"rank {k} at epoch {e} and step {s}" for k, (e, s) in sorted(places.items()))
                raise ValueError(
                    f"attach: the ranks are not at the same point of the run: {at}; call gan.batches at all "
                    "ranks, and resume all of them from states of the same epoch"
                )
            if not self.progress.epoch:
                compare_noise({k: each.facts["noise"] for k, each in asked.items() if each.facts["weight"]})
            self._until = self.progress.step + max(each.facts["length"] for each in asked.values())
        heaviest = max(self._generator.weights.get(site, 0.0) for site in self._queues)
        return dict.fromkeys(asked, (self._until, heaviest))

    def _done(self, asked: Asked) -> Mapping[int, bool]:
        is_over = len(asked) == len(self._queues) and all(each.facts for each in asked.values())
        if is_over:
            self._ended, self._until = self._ended + 1, None
        return dict.fromkeys(asked, is_over)

    def status(self) -> Mapping[str, Any]:
        return {"round": self.progress.step, "epoch": max(self._ended, self.progress.epoch)}

    def rebuild(self, roster: Roster) -> None:
        self._links.close()
        check_main(roster)
        self._queues = {site: deque() for site in roster.nodes[1:]}
        for site in self._queues:
            self._generator.keep(site, [])
        self._links.connect(roster.group.process_group, roster.nodes, self._queues)

    def stats(self) -> dict[str, Any]:
        return {**self._links.stats(), "nodes": (MAIN, *self._queues)}


def _place(request: Request) -> tuple[int, int, int]:
    return request.epoch, request.step, _ORDER.index(request.name)
