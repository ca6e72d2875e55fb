"""The modelled network between the workers: it sends real packets and counts seconds and bytes.

A message costs the bytes that the busiest worker sends, and a latency for each phase. Results are
bit-identical to those of `dance.distributed.all_reduce` with as many processes.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

import dance
from dance.codecs import Codec
from dance.plan import adds_again, for_two_hops, plan, shards, two_shot

# The backward pass as a share of a step; gradients can be sent during it.
_BACKWARD = 0.6


class Message:
    """A result in flight. `arrived` says whether it is complete; `wait` advances the clock until it is.

    Args:
        link: The link that holds the clock.
        result, at_s: The result and its arrival time.
    """

    def __init__(self, link: Link, result: Tensor, at_s: float) -> None:
        self._link, self._result, self._at_s = link, result, at_s

    @property
    def arrived(self) -> bool:
        return self._link.seconds >= self._at_s

    def wait(self) -> Tensor:
        """Returns the result; the workers wait until it has arrived."""
        self._link.seconds = max(self._link.seconds, self._at_s)
        return self._result


class Link:
    """The clock of a run, and the link of every worker. Methods take tensors with a row for each worker.

    Args:
        workers, mbps, latency_ms, step_ms: As for `Network`.
        total: Steps of the run.

    Attributes:
        steps: Steps done, of ``total``.
        seconds: The modelled time.
        bytes_sent: Traffic of the busiest worker.

    Example:
        >>> link = Link(4, mbps=1, latency_ms=25, step_ms=20, total=100)
    """

    def __init__(self, workers: int, *, mbps: float, latency_ms: float, step_ms: float, total: int) -> None:
        self.workers, self.total = workers, total
        self.steps = 0
        self.seconds = 0.0
        self.bytes_sent = 0
        self._mbps, self._latency_s, self._step_s = mbps, latency_ms / 1e3, step_ms / 1e3
        self._free_at_s = 0.0  # when all that was sent has arrived
        self._hidden_s = 0.0  # remaining backward time, with which a transfer can overlap
        self._encodes = 0  # number of encoded messages, from which seeds are derived

    def compute(self) -> None:
        """Advances the clock by one training step."""
        self.steps += 1
        self.seconds += self._step_s
        self._hidden_s = _BACKWARD * self._step_s

    def mean(
        self, rows: Tensor, codec: str = "none", residual: Tensor | None = None, *, two_hops: bool = False
    ) -> Tensor:
        """Returns the mean of the rows as every worker receives it; all wait for it.

        ``residual``, a row for each worker, is for error feedback. With ``two_hops`` each shard is summed by
        its owner, so that bytes do not grow with the number of workers, as in `dance.local_sgd`.
        """
        return self.send_mean(rows, codec, residual, two_hops=two_hops).wait()

    def send_mean(
        self, rows: Tensor, codec: str = "none", residual: Tensor | None = None, *, two_hops: bool = False
    ) -> Message:
        """Starts `mean` without blocking."""
        chosen, count, numel = dance.codec(codec), *rows.shape
        if chosen.name == "none":
            cost = plan("all_reduce", chosen, numel, count)
            return self._message(rows.mean(0), cost.bytes_sent, cost.phases)
        self._encodes += 1
        if two_shot(chosen, numel, count, "float32", two_hops=two_hops):
            chosen = for_two_hops(chosen, count) if adds_again(chosen, count) else chosen
            return self._message(*self._by_owners(rows, chosen, residual), 2)
        packets = [self._encoded(rows, chosen, residual, worker, 0, numel) for worker in range(count)]
        sent = (count - 1) * chosen.packet_nbytes(numel, "float32")
        return self._message(dance.reduce(packets, mean=True), sent, 1)

    def swap(self, rows: Tensor, partners: Sequence[int], codec: str = "none") -> Tensor:
        """Returns for each worker the row of its partner, as it receives it; all wait for it."""
        chosen = dance.codec(codec)
        self._encodes += 1
        packets = [self._encoded(rows, chosen, None, partner, 0, rows.shape[1]) for partner in partners]
        received = torch.stack([dance.decode(packet) for packet in packets])
        if all(worker == partner for worker, partner in enumerate(partners)):
            return received
        return self._message(received, chosen.packet_nbytes(rows.shape[1], "float32"), 1).wait()

    def _message(self, result: Tensor, num_bytes: int, phases: int) -> Message:
        self.bytes_sent += num_bytes
        hidden, self._hidden_s = self._hidden_s, 0.0
        start = max(self.seconds - hidden, self._free_at_s)
        self._free_at_s = start + num_bytes * 8e-6 / self._mbps
        return Message(self, result, self._free_at_s + phases * self._latency_s)

    def _by_owners(self, rows: Tensor, codec: Codec, residual: Tensor | None) -> tuple[Tensor, int]:
        """Returns the mean of a two-shot all-reduce, and the bytes that the busiest worker sent."""
        count, numel = rows.shape
        mean, sent = torch.empty(numel), [0] * count
        for owner, (start, stop) in enumerate(shards(numel, count)):
            # The owner adds its own part exactly; its residual there takes the error of encoding the sum.
            packets = [
                dance.encode(rows[w, start:stop], "none")
                if w == owner
                else self._encoded(rows, codec, residual, w, start, stop)
                for w in range(count)
            ]
            kept = None if residual is None else residual[owner, start:stop]
            total = dance.reduce(packets, codec=codec, residual=kept, seed=self._seed(owner, "sum", start))
            dance.decode(total, out=mean[start:stop], weight=1 / count)
            if start < stop:
                size = codec.packet_nbytes(stop - start, "float32")
                sent = [now + size * (count - 1 if w == owner else 1) for w, now in enumerate(sent)]
        return mean, max(sent)

    def _encoded(
        self, rows: Tensor, codec: Codec, residual: Tensor | None, worker: int, start: int, stop: int
    ) -> dance.Packet:
        row, seed = rows[worker, start:stop], self._seed(worker, "send", start)
        if residual is None:
            return dance.encode(row, codec, seed=seed)
        return dance.encode_feedback(row, residual[worker, start:stop], codec, seed=seed)

    def _seed(self, worker: int, phase: str, start: int) -> int:
        """Returns the seed that `dance.distributed` gives the packet that begins at ``start``."""
        return dance.derive_seed(0, self._encodes - 1, worker, "", f"{phase} {start}")
