"""One of two ranks on unlike processors: ``mixed_rank.py RANK FOLDER`` writes digests of its results."""

import hashlib
import json
import platform
import sys
from datetime import timedelta
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

import dance.distributed as dd
from dance import patches
from dance.local_sgd import LocalSGD

NUMEL = 100_003
LOCAL_SGD = (
    {"codec": "int8"},
    {"codec": "eden:bits=2", "delay": 1},
    {"codec": "topk:ratio=0.0625,values=sign"},
    {"codec": "eden:bits=2", "low_rank": 4},
)


def noise(seed, *shape):
    """Returns values that are the same on every machine, which those of torch.randn are not."""
    return torch.from_numpy(np.random.default_rng(seed).integers(-(2**20), 2**20, shape) / 2**20).float()


def collectives(rank):
    for codec in ("none", "fp16", "int8", "qsgd", "eden:bits=2", "topk:ratio=0.01"):
        x = noise(rank, NUMEL)
        dd.all_reduce(x, dist.ReduceOp.AVG, codec=codec)
        assert not torch.equal(x, noise(rank, NUMEL))
        yield f"all_reduce {codec}", [x]
    for source in range(2):
        x = noise(rank, NUMEL)
        dd.broadcast(x, source, codec="lossless")
        assert torch.equal(x, noise(source, NUMEL))
        yield f"broadcast from {source}", [x]


def local_sgd(rank):
    for options in LOCAL_SGD:
        model = torch.nn.Sequential(torch.nn.Linear(100, 203), torch.nn.Linear(203, 70))
        local = LocalSGD(model, every=2, **options)
        for step in range(6):
            for each in model.parameters():
                each.data += 0.01 * noise((rank, step), *each.shape)
            local.step()
        local.sync()
        yield f"local SGD {options}", [each.detach() for each in model.parameters()]


def exchanged_patches(rank):
    """Both ranks make the same patch, and each applies the other's."""
    for every in (100, 2):
        old = noise(7, 3 * NUMEL).bfloat16()
        new = old.clone()
        new.view(torch.int16)[noise(8, len(old)).abs() < 1 / every] += 1
        both = [None, None]
        dist.all_gather_object(both, patches.diff({"w": old}, {"w": new}).to_bytes())
        patches.apply({"w": old}, both[1 - rank])
        assert torch.equal(old.view(torch.int16), new.view(torch.int16))
        yield f"patch of one in {every}", [torch.tensor(list(both[rank]), dtype=torch.uint8)]


def main(rank, folder):
    torch.set_num_threads(1)
    store = f"file://{folder}/store"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2, timeout=timedelta(minutes=10))
    digests = {
        name: hashlib.sha256(b"".join(each.numpy().tobytes() for each in tensors)).hexdigest()
        for results in (collectives, local_sgd, exchanged_patches)
        for name, tensors in results(rank)
    }
    (folder / f"{platform.machine()}.json").write_text(json.dumps(digests))
    dist.barrier()


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
