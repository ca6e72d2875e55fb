"""The programs of `benchmarks.sites.behind_nat`: `send MEGABYTES` or `train ELEMENTS ROUNDS PAUSE_S`."""

from __future__ import annotations

import json
import sys
import time

import torch
import torch.distributed as dist

import dance
from dance.distributed.members import Members


def tell(**values: object) -> None:
    print(json.dumps({"at_s": time.time(), **values}), flush=True)


def send(megabytes: float) -> None:
    """Times one message from rank 1 to each other rank, until its receipt is confirmed."""
    dist.init_process_group("gloo")
    rank, receipt = dist.get_rank(), torch.zeros(1)
    message = torch.randint(256, (int(megabytes * 1e6),), dtype=torch.uint8)
    for other in (0, 2):
        for _ in range(2):  # the first lets TCP's window grow
            start_s = time.monotonic()
            if rank == 1:
                dist.send(message, other)
                dist.recv(receipt, other)
            elif rank == other:
                dist.recv(message, 1)
                dist.send(receipt, 1)
        if rank == 1:
            tell(to=other, megabytes_per_s=megabytes / (time.monotonic() - start_s))
        dist.barrier()
    dist.destroy_process_group()


def train(numel: int, rounds: int, pause_s: float) -> None:
    """Averages random changes of a model after every step, and tells of each round."""
    members, model = Members.from_env(), torch.nn.Linear(numel // 100, 100, bias=False)
    local = dance.local_sgd.LocalSGD(model, every=1, codec="int8", members=members)
    while local.round < rounds:
        time.sleep(pause_s)
        model.weight.data += 0.01 * torch.rand_like(model.weight)
        if local.step():
            tell(round=local.round, nodes=len(local.nodes), sum=model.weight.double().sum().item())
    members.close()


if __name__ == "__main__":
    if sys.argv[1] == "send":
        send(float(sys.argv[2]))
    else:
        train(int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]))
