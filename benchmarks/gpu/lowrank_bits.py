"""Compares `lowrank` on a GPU with the CPU, with and without TF32; exits with 1 if they differ.

    python -m benchmarks.gpu.lowrank_bits [--device cuda]

Two ranks in this process, one on each device, get the same gradients and the same sums. All that ranks share
must then have equal bits, or their models would drift apart. A rank's own factors and residuals come from
products of floats, and need only be close. The cases launch every kernel of `lowrank`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

import torch

import dance
from dance.lowrank.algorithm import expand, project, settle
from dance.lowrank.budget import Budget
from dance.lowrank.plan import Message
from dance.lowrank.planner import Gradients, Planner
from dance.lowrank.settings import LowRankCodec, choose_encoding

# The largest tile, an embedding of two tiles, a convolution, an odd matrix, and vectors.
_SHAPES = [torch.Size(shape) for shape in [(1024, 1024), (1100, 70), (64, 32, 3, 3), (33, 17), (1030,), (5,)]]
_NAMES = tuple(map(str, range(len(_SHAPES))))
_STEPS = 5
_OUTLIER_STEP = 3
_TOLERANCE = 1e-4
_TF32_TOLERANCE = 1e-2  # it rounds to 5e-4, and residuals add up the errors of all steps
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class Case:
    codec: str
    dtype: torch.dtype
    allows_tf32: bool

    def __str__(self) -> str:
        return f"{self.codec}, {self.dtype}, {'with' if self.allows_tf32 else 'without'} TF32"


CASES = [
    Case(*fields)
    for fields in product(
        ("lowrank:bits=0.25", "lowrank:bits=0.25,wait=0.125", "lowrank:bits=2"),
        (torch.float32, torch.bfloat16, torch.float16),
        (False, True),
    )
]


class Rank:
    """The arrays of one rank."""

    def __init__(self, case: Case, device: torch.device) -> None:
        settings = LowRankCodec.parse(case.codec)
        assert settings.bits is not None
        self.encoding = choose_encoding(settings.bits)
        self.planner = Planner({})
        sizes = [shape.numel() for shape in _SHAPES]
        self.gradients = Gradients(
            names=_NAMES,
            shapes=_SHAPES,
            values=torch.zeros(sum(sizes), dtype=case.dtype, device=device),
            residuals=[torch.zeros(size, device=device) for size in sizes],
            budget=Budget(_SHAPES),
        )
        self._wait = float(settings.wait)

    def project(self, grads: torch.Tensor, step: int) -> Message:
        if step == 1:  # as in training, where every row of that matrix has a gradient
            self.planner.stop_reporting_rows({_NAMES[0]})
        self.gradients.values.copy_(grads)
        plan = self.planner.get_plan(
            [self.gradients], density=self.encoding.density, wait=self._wait, step=step, world=1
        )
        message = plan.allocate([self.gradients.values], weight=1.0, seed=step)
        project(message)
        return message

    def list_states(self) -> list[torch.Tensor]:
        states = self.planner.states.values()
        return [array for state in states for array in state.to_dict().values() if array is not None]


def find_difference(case: Case, device: torch.device) -> str | None:
    """Returns the first array in which ``device`` differs from the CPU, if there is one."""
    allowed_tf32 = torch.backends.cuda.matmul.allow_tf32
    torch.backends.cuda.matmul.allow_tf32 = case.allows_tf32
    try:
        ranks = Rank(case, _CPU), Rank(case, device)
        tolerance = _TF32_TOLERANCE if case.allows_tf32 else _TOLERANCE
        for step in range(_STEPS):
            for name, agrees in _compare_step(*ranks, step, tolerance):
                if not agrees:
                    return f"{name} differ in step {step}"
        return None
    finally:
        torch.backends.cuda.matmul.allow_tf32 = allowed_tf32


def _compare_step(cpu: Rank, gpu: Rank, step: int, tolerance: float) -> Iterator[tuple[str, bool]]:
    """Takes a step at both ranks, and yields for each kind of array whether they agree."""
    grads = _draw_gradients(step)
    expected = cpu.project(grads, step)
    actual = gpu.project(grads, step)
    yield "the bits of the bases", _are_equal([expected.bases], [actual.bases])
    yield "the factors", _are_close([expected.factors], [actual.factors], tolerance)
    yield "the reports", torch.allclose(expected.reports, actual.reports.cpu(), rtol=tolerance, atol=0.0)
    actual.reports.copy_(expected.reports)
    codec = cpu.encoding.codec
    errors = [expected.errors, actual.errors]
    yield "the bits of the packets", _quantize([expected.factors, actual.factors], errors, codec)
    expand(expected)
    expand(actual)
    yield "the bits of the gradients", _are_equal([cpu.gradients.values], [gpu.gradients.values])
    if expected.late is not None and actual.late is not None:
        yield "the late factors", _are_close([expected.late.factors], [actual.late.factors], tolerance)
        factors = [expected.late.factors, actual.late.factors]
        errors = [torch.zeros_like(values) for values in factors]
        yield "the bits of the late packets", _quantize(factors, errors, codec)
        settle(expected.late, errors[0])
        settle(actual.late, errors[1])
    yield "the bits of the states", _are_equal(cpu.list_states(), gpu.list_states())
    yield "the residuals", _are_close(cpu.gradients.residuals, gpu.gradients.residuals, tolerance)


def _draw_gradients(step: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(step)
    grads = [torch.randn(shape, generator=generator) for shape in _SHAPES]
    grads[1][step::3] = 0.0  # unused rows
    scale = 10.0 if step == _OUTLIER_STEP else 1.0
    return scale * torch.cat([grad.flatten() for grad in grads])


def _quantize(factors: list[torch.Tensor], errors: list[torch.Tensor], codec: dance.codecs.Codec) -> bool:
    """Lets both ranks encode and decode the first one's factors, and returns whether their bits agree."""
    factors[1].copy_(factors[0])
    for values, residual in zip(factors, errors, strict=True):
        dance.decode(dance.encode_feedback(values, residual, codec, seed=1), out=values)
    return _are_equal([factors[0], errors[0]], [factors[1], errors[1]])


def _are_equal(expected: Sequence[torch.Tensor], actual: Sequence[torch.Tensor]) -> bool:
    pairs = zip(expected, actual, strict=True)
    return all(
        torch.equal(first.view(torch.uint8), second.cpu().view(torch.uint8)) for first, second in pairs
    )


def _are_close(expected: Sequence[torch.Tensor], actual: Sequence[torch.Tensor], tolerance: float) -> bool:
    first = torch.cat(list(expected))
    second = torch.cat(list(actual)).cpu()
    return bool((first - second).norm() <= tolerance * first.norm())


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("python -m benchmarks.gpu.lowrank_bits", description=__doc__)
    parser.add_argument("--device", type=torch.device, default="cuda")
    device = parser.parse_args(arguments).device
    num_failed = 0
    for case in CASES:
        try:
            problem = find_difference(case, device)
        except Exception as error:  # the other cases still count
            problem = repr(error)
        num_failed += problem is not None
        print(f"passed: {case}" if problem is None else f"failed: {case}: {problem}", flush=True)
    return int(num_failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
