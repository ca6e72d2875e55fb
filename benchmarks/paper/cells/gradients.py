"""What a further bit of samples or of feedback does to the generator's gradient, on cells; takes a minute.

    python -m benchmarks.paper.cells.gradients

One site trains alone for a while. The errors are relative to the gradient without compression.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from statistics import fmean

import torch
from torch import Tensor

import dance
from benchmarks.markdown import table
from benchmarks.paper.cells.task import BATCH, Cells
from dance.gan.attached.coding.cosine import Rounding
from dance.gan.attached.coding.forms import decode_to
from dance.gan.attached.coding.images import measure_ranges
from dance.gan.attached.coding.rates import RateControl
from dance.gan.styled import Discriminator, Features, Generator

Coder = Callable[[Tensor], Tensor]
_STEPS = 200
_BATCHES = 8
_BITS = (1, 2, 3, 4)


def _round(images: Tensor, bits: int, *, is_stochastic: bool = False, is_tilted: bool = False) -> Tensor:
    ranges = measure_ranges(images)
    steps = [float(images.std())] * 3
    rounding = Rounding(steps, [0.0] * 3, ranges.lows, ranges.highs, 0, is_stochastic, is_tilted)
    encoding = RateControl().encode(images, rounding, bits)
    assert encoding is not None
    return decode_to(encoding, images.device)


def _rotate(grad: Tensor, bits: int) -> Tensor:
    return torch.as_tensor(dance.decode(dance.encode(grad.flatten(), f"eden:bits={bits}"))).view(grad.shape)


def _compute_grad(
    g: Generator, d: Discriminator, features: Features, seed: int, down: Coder, up: Coder
) -> Tensor:
    torch.manual_seed(seed)
    sites = torch.zeros(BATCH, dtype=torch.long)
    fake = g(torch.randn(BATCH, g.noise_size), sites)
    received = down(fake.detach()).requires_grad_()
    [feedback] = torch.autograd.grad(d.compute_generator_loss(features(received), sites), received)
    gradients = torch.autograd.grad(fake, list(g.parameters()), up(feedback))
    return torch.cat([gradient.flatten() for gradient in gradients])


def main() -> None:
    torch.manual_seed(0)
    task = Cells(1)
    nets = task.make_nets(2e-3, augments=False)
    [images] = task.divide()
    for _ in range(_STEPS):
        nets.step(task.draw_batch(images))
    compute_grad = partial(_compute_grad, nets.g, nets.d, Features())
    exact_grads = [compute_grad(seed, torch.clone, torch.clone) for seed in range(_BATCHES)]
    rows = []
    for bits in _BITS:
        coders: dict[str, tuple[Coder, Coder]] = {
            "samples, stochastic": (partial(_round, bits=bits, is_stochastic=True), torch.clone),
            "samples, nearest": (partial(_round, bits=bits), torch.clone),
            "feedback, cosine": (torch.clone, partial(_round, bits=bits, is_tilted=True)),
            "feedback, eden": (torch.clone, partial(_rotate, bits=bits)),
        }
        row = [str(bits)]
        for down, up in coders.values():
            errors = [
                compute_grad(seed, down, up).dist(grad) / grad.norm() for seed, grad in enumerate(exact_grads)
            ]
            row.append(f"{fmean(map(float, errors)):.2f}")
        rows.append(row)
    print(table(["bits per value", *coders], rows, left=0))


if __name__ == "__main__":
    main()
