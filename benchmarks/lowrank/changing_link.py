"""The automatic rate of "lowrank" at two ranks, on a link that slows down and recovers.

    sudo python -m benchmarks.lowrank.changing_link        two minutes

The backward pass sleeps for 0.4 s, which hides 38 bits per parameter at 50 Mbit/s, and 0.76 at 1 Mbit/s.
Gradients are random. What is missing from their sum after the last phase was lost, or is still the residual.
"""

from __future__ import annotations

import argparse
import time
from itertools import groupby

import torch
import torch.distributed as dist

import dance.ddp
from benchmarks.testbed.namespaces import Testbed
from benchmarks.testbed.profiles import Profile
from benchmarks.wide_area.launch import run_nodes

_PHASES = ((50.0, 25), (1.0, 20), (50.0, 60))  # Mbit/s and steps
_SHAPE = (8, 256, 256)
_LAYER_S = 0.05


class _Layers(torch.nn.Module):
    """A model whose input is its gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(weight.clone() for weight in torch.zeros(_SHAPE))

    def forward(self, grads: torch.Tensor) -> torch.Tensor:
        loss = torch.zeros(())
        for weight, grad in zip(self.weights, grads, strict=True):
            loss = loss + (weight * grad).sum()
            loss.register_hook(lambda _: time.sleep(_LAYER_S))
        return loss


def _train(rank: int, bed: Testbed) -> None:
    dist.init_process_group("gloo")
    model = _Layers()
    ddp = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.25)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=1.0)
    state = dance.ddp.attach(ddp, codec="lowrank", optimizer=optimizer)
    exact_weights = torch.zeros(_SHAPE)
    for mbps, num_steps in _PHASES:
        if rank == 0:
            bed.set_rate(mbps)
        rates = []
        for _ in range(num_steps):
            grads = torch.randn(2, *_SHAPE)  # both ranks draw those of both
            exact_weights -= grads.mean(0)
            optimizer.zero_grad()
            ddp(grads[rank]).backward()
            optimizer.step()
            rates.append(state.stats()["bits"])
        error = torch.stack(list(model.weights)).detach() - exact_weights
        missing_share = error.norm() / grads.mean(0).norm()
        stretches = ", ".join(f"{len(list(steps))} x {bits:g}" for bits, steps in groupby(rates))
        if rank == 0:
            print(f"{mbps:g} Mbit/s: {stretches} bits; missing: {missing_share:.3f} gradients", flush=True)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    run_nodes(_train, 2, Profile(up_mbps=50.0, down_mbps=50.0, round_trip_s=0.02))


if __name__ == "__main__":
    main()
