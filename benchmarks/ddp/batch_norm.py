"""A CNN with BatchNorm under DDP, on four ranks that have two classes of Fashion-MNIST each.

    torchrun --nproc-per-node 4 -m benchmarks.ddp.batch_norm          about a minute; measures no time

It prints the accuracy on 2,000 other images after 300 steps, for two seeds. In central training every rank
takes the same joined batch.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

import dance.data
import dance.ddp

_RANKS = 4
_STEPS = 300
_BATCH = 16
_TRAIN_IMAGES = 10_000  # of a rank
_TEST_IMAGES = 500


def train(way: str, seed: int, images: Tensor, labels: Tensor) -> tuple[float, int]:
    """Returns the accuracy, and the bytes that this rank has sent."""
    torch.manual_seed(seed)
    model = nn.Sequential(*_make_block(1, 16), *_make_block(16, 32), nn.Flatten(), nn.Linear(512, 8))
    ddp = DistributedDataParallel(model)
    state = dance.ddp.attach(ddp, "none", batch_norm="all-ranks" if way == "all-ranks" else "local")
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, _STEPS)
    pools = [torch.nonzero(labels // 2 == rank)[:, 0] for rank in range(_RANKS)]
    for _ in range(_STEPS):
        batches = [pool[torch.randint(_TRAIN_IMAGES, (_BATCH,))] for pool in pools]
        rows = torch.cat(batches) if way == "central" else batches[dist.get_rank()]
        optimizer.zero_grad()
        functional.cross_entropy(ddp(images[rows]), labels[rows]).backward()
        optimizer.step()
        schedule.step()
    rows = torch.cat([pool[_TRAIN_IMAGES : _TRAIN_IMAGES + _TEST_IMAGES] for pool in pools])
    is_right = model.eval()(images[rows]).argmax(1) == labels[rows]
    return is_right.float().mean().item(), state.stats()["bytes_sent"]


def _make_block(inputs: int, outputs: int) -> Iterable[nn.Module]:
    return nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()


def main() -> None:
    dist.init_process_group("gloo")
    data = dance.data.load("fashion-mnist")
    assert data.labels is not None
    images = functional.adaptive_avg_pool2d(data.images, 16)
    for way in ("central", "local", "all-ranks"):
        for seed in (0, 1):
            accuracy, nbytes = train(way, seed, images, data.labels)
            if dist.get_rank() == 0:
                print(f"{way:10} seed {seed}: {accuracy:.1%}, {nbytes:,} bytes", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
