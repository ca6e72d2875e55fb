"""Peak memory (RSS) of `dance diff` and `dance patch`, and of a publisher and a follower.

    python -m benchmarks.patches.memory             needs 30 GB of temporary disk space

Weights are normal bfloat16 numbers, of which a version changes 1 %. The largest tensor is a fifth of them.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

BLOCK = 1 << 22  # elements; checkpoints repeat one block


def write_checkpoint(path: Path, num_blocks: int, changed: bool) -> None:
    random = np.random.default_rng(0)
    block = (random.standard_normal(BLOCK, np.float32).view(np.uint32) >> 16).astype(np.uint16)
    block[random.random(BLOCK) < 0.01] += changed
    edges = [0, *range(num_blocks // 5, num_blocks, 8), num_blocks]
    header = {
        f"layers.{i}": {
            "dtype": "BF16",
            "shape": [edges[i + 1] - edges[i], BLOCK],
            "data_offsets": [edges[i] * block.nbytes, edges[i + 1] * block.nbytes],
        }
        for i in range(len(edges) - 1)
    }
    text = json.dumps(header).encode()
    with open(path, "wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for _ in range(num_blocks):
            file.write(block)


def measure_files(folder: Path, gb: float) -> None:
    old, new, patch, out = (folder / name for name in ("old", "new", "patch", "out"))
    for path in (old, new):
        write_checkpoint(path, int(gb * 1e9 / 2 / BLOCK) + 1, path == new)
    for words in (["diff", old, new, "-o", patch], ["patch", old, patch, "-o", out]):
        pid = os.spawnv(os.P_NOWAIT, sys.executable, [sys.executable, "-m", "dance", *map(str, words)])
        _, status, usage = os.wait4(pid, 0)
        assert status == 0
        print(f"dance {words[0]}: {usage.ru_maxrss * 1024e-6:.0f} MB")
    assert filecmp.cmp(new, out, shallow=False)


def run_rank(rank: int, folder: str, gb: float) -> None:
    """Rank 0 publishes a full version and two patches, through the folder and then through the group."""
    import torch
    import torch.distributed as dist

    from dance.patches import Follower, Publisher, digest

    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    block, rows = torch.randn(BLOCK).bfloat16(), int(gb * 1e9 / 10 / BLOCK) + 1
    weights = {str(i): block.repeat(rows, 1) for i in range(5)}
    nbytes, before = sum(each.nbytes for each in weights.values()), _peak_nbytes()
    for name, place in (("folder", f"{folder}/versions"), ("process group", dist.group.WORLD)):
        weights["0"][0, 0] = 1 + rank  # so that a full version is needed
        side = Follower(weights, place) if rank else Publisher(weights, place)
        for _ in range(3):
            for each in [] if rank else weights.values():
                each.view(torch.int16)[:, ::100] += 1
            start = time.process_time()
            side.publish() if isinstance(side, Publisher) else side.update(timeout=600)
            seconds = time.process_time() - start
            dist.barrier()
        more = (_peak_nbytes() - before) / 1e6
        memory = f"{more:.0f} MB beside {nbytes / 1e6:.0f} MB"
        print(f"{type(side).__name__}, {name}: {memory}, {seconds:.2f} CPU s a patch, {digest(weights)}")
        del side


def _peak_nbytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files-gb", type=float, default=10, help="size of a checkpoint; 0: skip")
    parser.add_argument("--model-gb", type=float, default=1, help="size of the published model; 0: skip")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if options.model_gb:
            call = f"from {__spec__.name} import run_rank; run_rank(%d, {folder!r}, {options.model_gb})"
            ranks = [subprocess.Popen([sys.executable, "-c", call % rank]) for rank in range(2)]
            assert [rank.wait() for rank in ranks] == [0, 0]
        if options.files_gb:
            measure_files(Path(folder), options.files_gb)


if __name__ == "__main__":
    main()
