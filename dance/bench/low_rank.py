"""The row of "lowrank" in `dance bench`: all arithmetic of one step at one rank, without a network."""

from __future__ import annotations

import math
from collections.abc import Sequence

from dance.errors import needed_by

with needed_by(__name__):
    import torch

from dance.base.threads import use_torch_threads
from dance.codecs import coding
from dance.lowrank.algorithm import expand, project
from dance.lowrank.budget import Budget
from dance.lowrank.planner import Gradients, Planner
from dance.lowrank.settings import MIN_AUTOMATIC_BITS, LowRankCodec, choose_encoding


class LowRankStep:
    """Compresses a copy of the flat array ``values``, which holds ``shapes`` or else one square matrix.

    ``budget`` is that of the whole model, if ``shapes`` are only a part of it.
    """

    def __init__(
        self, codec: str, values: object, shapes: Sequence[torch.Size] = (), budget: Budget | None = None
    ) -> None:
        self._input = torch.as_tensor(values)
        shapes = shapes or _fill_square(len(self._input))
        sizes = [shape.numel() for shape in shapes]
        self._gradients = Gradients(
            names=tuple(map(str, range(len(shapes)))),
            shapes=shapes,
            values=self._input.clone(),
            residuals=[self._input.new_zeros(size, dtype=torch.float32) for size in sizes],
            budget=budget or Budget(shapes),
        )
        self._encoding = choose_encoding(LowRankCodec.parse(codec).bits or MIN_AUTOMATIC_BITS)
        self._planner = Planner({})
        self._step = 0
        self.packet_nbytes = (self.run() + self.run()) // 2  # and the plans of both kinds of steps are made

    def reset(self) -> None:
        self._gradients.values.copy_(self._input)

    def run(self) -> int:
        """Takes a step, and returns the bytes of its packet."""
        self._step += 1
        plan = self._planner.get_plan(
            [self._gradients], density=self._encoding.density, step=self._step, world=1
        )
        message = plan.allocate([self._gradients.values], weight=1.0, seed=self._step)
        project(message)
        packet = coding.encode_feedback(
            message.factors, message.errors, self._encoding.codec, nonfinite="zero"
        )
        coding.decode(packet, out=message.factors)
        expand(message)
        return packet.nbytes

    def run_with_threads(self, num_threads: int) -> None:
        with use_torch_threads(num_threads):
            self.run()


def _fill_square(numel: int) -> list[torch.Size]:
    """Returns the shapes of a nearly square matrix, and of a vector with the remaining elements."""
    columns = math.isqrt(numel)
    return [torch.Size([numel // columns, columns]), torch.Size([numel % columns])]
