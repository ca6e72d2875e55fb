"""`LateParts`: the all-reduces of the directions that a step does not wait for."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

import torch

from dance.distributed.devices.streams import use_stream
from dance.distributed.engine.call_stats import CallStats
from dance.distributed.engine.request import Request, make_bundle
from dance.distributed.work import Work
from dance.errors import PeerError
from dance.lowrank.algorithm import settle
from dance.lowrank.peers import Peers
from dance.lowrank.plan import LatePart, Plan
from dance.lowrank.rate import Rate


@dataclass(frozen=True, kw_only=True)
class _Unsent:
    """A late part, and the ``request`` of its message's prompt part."""

    plan: Plan
    part: LatePart
    request: Request
    peers: Peers


@dataclass(frozen=True, kw_only=True)
class _Travelling:
    """A late part on its way. It holds no `Peers`, which would keep their process group alive."""

    plan: Plan
    part: LatePart
    errors: torch.Tensor
    work: Work
    count: Callable[[Work, int], None]
    stream: torch.cuda.Stream | None  # in which its passes run


class LateParts:
    """Sends the late parts of a step behind all of its prompt parts, and takes them in when they are needed.

    To take one in sends nothing, and gives the same bits whenever it happens. So a rank may do it alone.
    """

    def __init__(self) -> None:
        self._unsent: list[_Unsent] = []
        self._travelling: deque[_Travelling] = deque()

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    @property
    def has_unsent_on_gpu(self) -> bool:
        """Whether a GPU has parts that will travel after their step."""
        return any(unsent.part.factors.is_cuda and unsent.peers.can_overlap for unsent in self._unsent)

    def add(self, plan: Plan, part: LatePart, prompt_request: Request, peers: Peers) -> None:
        self._unsent.append(_Unsent(plan=plan, part=part, request=prompt_request, peers=peers.late or peers))

    def send(self, derive_seed: Callable[[int], int]) -> None:
        """Starts the all-reduces of all parts that were added; ``derive_seed`` takes the seed of the run."""
        unsent_parts = self._unsent
        self._unsent = []
        for unsent in unsent_parts:
            part = unsent.part
            factors = part.factors.to(unsent.request.first_tensor.device)
            bundle = make_bundle(factors, unsent.request.inputs[0].codec, "late low-rank factors")
            seed = derive_seed(unsent.peers.seed)
            errors = torch.zeros_like(part.factors)
            request = replace(unsent.request, inputs=[bundle], errors=errors, is_awaited=False, seed=seed)
            stream = torch.cuda.current_stream(part.factors.device) if part.factors.is_cuda else None
            work = unsent.peers.submit(request)
            travelling = _Travelling(
                plan=unsent.plan, part=part, errors=errors, work=work, count=unsent.peers.count, stream=stream
            )
            self._travelling.append(travelling)
            if not unsent.peers.can_overlap:
                work.wait()  # in the stream that goes on to complete the step's gradients

    def take_in(self, rate: Rate, names: Sequence[str] | None = None) -> None:
        """Waits for the parts that have any of the parameters ``names``, or for all, and settles them."""
        while self._travelling and (names is None or self._has_any(set(names))):
            travelling = self._travelling[0]
            with _return_to(travelling.stream):
                travelling.work.wait()  # after an error it stays, so that no snapshot can leave it out
                self._travelling.popleft()
                with rate.time_arithmetic():
                    stats = _settle(travelling)
            rate.add_call(stats)
            travelling.count(travelling.work, 0)

    def _has_any(self, names: set[str]) -> bool:
        return any(not names.isdisjoint(travelling.plan.names) for travelling in self._travelling)

    def abandon(self, rate: Rate) -> None:
        """Takes in what still arrives. The residuals keep the other parts."""
        self._unsent = []
        with suppress(RuntimeError, PeerError):  # the error that has ended a step
            self.take_in(rate)
        self._travelling.clear()


def _settle(travelling: _Travelling) -> CallStats:
    part = travelling.part
    stats = travelling.work.stats()
    [factors] = travelling.work.result()
    stats.fill_nan_if_nonfinite(part.reports)
    part.factors.copy_(factors)  # does nothing if the gradients' own device computes
    settle(part, travelling.errors)
    return stats


@contextmanager
def _return_to(stream: torch.cuda.Stream | None) -> Iterator[None]:
    """Enqueues its block in ``stream``, in order with the current one."""
    if stream is None or stream == torch.cuda.current_stream(stream.device):
        yield
        return
    current_stream = torch.cuda.current_stream(stream.device)
    stream.wait_stream(current_stream)
    with use_stream(stream):
        yield
    current_stream.wait_stream(stream)
