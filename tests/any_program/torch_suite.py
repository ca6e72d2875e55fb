"""Runs the tests of the installed torch's distributed_test.py under `compress_all`, in three reused ranks.

    python torch_suite.py [REGEX]

It prints, as JSON, the tests by their verdict. One that does not pass is run with torch alone, too. Tests for
GPUs are moved to the CPU, and assertions on the names of gloo's profiler events are switched off.
"""

from __future__ import annotations

import faulthandler
import gc
import json
import multiprocessing
import os
import re
import sys
import tempfile
import traceback
import unittest
from collections import defaultdict
from contextlib import nullcontext
from datetime import timedelta
from importlib.util import find_spec
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import ModuleType

import torch
import torch._dynamo  # once, and not in every rank
import torch.distributed as dist

from dance.integrations import compress_all
from dance.integrations.any_program import collectives, operators

WORLD = 3
HANGS_S = float(os.environ.get("DANCE_HANGS_S", "180"))
# The tests' tensors are tiny. Scalars stay with torch: DDP's C++ code asks the handle of one for `result`.
MIN_BYTES = 5
LEFT_OUT = (
    "cuda|nccl|mpi(?!l)|_ucc|1gpu|SyncBatchNorm|sync_bn"  # need other hardware
    "|barrier"  # send no tensor, and sleep
    "|ddp_profiling"  # only count gloo's profiler events
    "|optimizer_parity_adamw|apply_optim_in_backward|compile|ddp_uneven_inputs$"  # take minutes
)
REWRITES = {
    r"device_ids=(\[[\w.]+\]|gpus|gpu_subset|device_ids)": "device_ids=None",
    r'(\bdevice=|\.to\()(self\.rank|rank|my_rank|device_id|"cuda")(?=[,)\s])': r'\1"cpu"',
    r"torch\.cuda\.current_device\(\)": '"cpu"',
    r"time\.sleep\(0\.1\)": "time.sleep(0.01)",  # its barrier polls files
    r"wait_for=None, timeout=10": f"wait_for=None, timeout={HANGS_S}",
}


def load_suite() -> ModuleType:
    os.environ.update(BACKEND="gloo", WORLD_SIZE=str(WORLD), TEMP_DIR=".", MASTER_ADDR="127.0.0.1")
    from torch.testing._internal import common_distributed  # reads those variables

    common_distributed.skip_if_lt_x_gpu = lambda *args, **kwargs: lambda test: test
    common_distributed.skip_if_no_gpu = lambda test: test
    common_distributed.skip_if_small_worldsize = lambda test: test
    common_distributed.init_multigpu_helper = lambda world, backend: {rank: [rank] for rank in range(world)}
    torch.Tensor.cuda = torch.nn.Module.cuda = lambda self, *args, **kwargs: self
    torch.cuda.set_device = torch.cuda.synchronize = lambda *args, **kwargs: None
    path = find_spec("torch.testing._internal.distributed.distributed_test").origin
    source = Path(path).read_text()
    for pattern, replacement in REWRITES.items():
        source = re.sub(pattern, replacement, source)
    suite = sys.modules["distributed_test"] = ModuleType("distributed_test")
    exec(compile(source, path, "exec", dont_inherit=True), vars(suite))
    suite.PROFILING_SUPPORTED_BACKENDS = suite.SEND_RECV_PROFILING_SUPPORTED_BACKENDS = []
    suite.Case = type("Case", (suite.TestDistBackend, suite.DistributedTest._DistTestBase), {})
    return suite


def run_test(suite: ModuleType, name: str, rank: int, folder: str) -> str:
    os.environ.update(TEMP_DIR=folder, TORCH_DISTRIBUTED_DEBUG="OFF")
    dist.set_debug_level_from_env()  # some tests leave another level behind
    suite.Barrier.barrier_id = 0
    suite.INIT_METHOD = f"file://{folder}/init_dir/again"
    case = suite.Case(name)
    case.rank = rank
    case.file_name = f"{folder}/store"
    dist.init_process_group("gloo", f"file://{case.file_name}", timedelta(seconds=HANGS_S), WORLD, rank)
    dist.barrier()
    torch.manual_seed(0)
    try:
        getattr(suite.Case, name)(case)
    except (unittest.SkipTest, SystemExit):
        return "skipped"
    except Exception:
        traceback.print_exc()
        return "failed"
    return "passed"


def serve(suite: ModuleType, rank: int, pipe: Connection) -> None:
    os.dup2(2, 1)  # stdout is for the verdicts
    faulthandler.enable()
    torch.set_num_threads(1)
    while True:
        name, folder, compresses = pipe.recv()
        with compress_all(always=True) if compresses else nullcontext() as compression:
            verdict = run_test(suite, name, rank, folder)
        if (
            verdict == "passed"
            and compresses
            and any(kind.compressed for kind in compression.stats().values())
        ):
            verdict = "compressed"
        pipe.send(verdict)
        pipe.recv()  # all ranks have ended the test
        if dist.is_initialized():
            dist.destroy_process_group()


class Ranks:
    """Forked processes that run one test after another, and are replaced after a failure."""

    def __init__(self, suite: ModuleType) -> None:
        self._suite = suite
        self._processes: dict[Connection, multiprocessing.Process] = {}

    def run(self, name: str, *, compresses: bool) -> str:
        print(f"{name}, {compresses=}", file=sys.stderr, flush=True)
        if not self._processes:
            self._start()
        folder = tempfile.mkdtemp(dir=Path.cwd())
        for subfolder in ("barrier", "test_dir", "init_dir"):
            Path(folder, subfolder).mkdir()
        for pipe in self._processes:
            pipe.send((name, folder, compresses))
        verdict = self._collect_verdict()
        if verdict in ("failed", "skipped"):
            self.stop()
        for pipe in self._processes:
            pipe.send(None)
        return verdict

    def _start(self) -> None:
        context = multiprocessing.get_context("fork")
        for rank in range(WORLD):
            pipe, rank_pipe = context.Pipe()
            self._processes[pipe] = context.Process(target=serve, args=(self._suite, rank, rank_pipe))
            self._processes[pipe].start()
            rank_pipe.close()

    def _collect_verdict(self) -> str:
        verdicts = {}
        while len(verdicts) < WORLD:
            try:
                pipe = wait(self._processes.keys() - verdicts.keys(), HANGS_S)[0]
                verdicts[pipe] = pipe.recv()
            except (IndexError, EOFError, OSError):  # a hang, or a crash
                return "failed"
            if verdicts[pipe] in ("failed", "skipped"):
                return verdicts[pipe]
        return "compressed" if "compressed" in verdicts.values() else "passed"

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.join()
        self._processes.clear()


def main(pattern: str = "") -> None:
    suite = load_suite()
    collectives.MIN_BYTES = operators.MIN_BYTES = MIN_BYTES
    gc.freeze()
    ranks = Ranks(suite)
    tests_by_verdict = defaultdict(list)
    try:
        for name in unittest.defaultTestLoader.getTestCaseNames(suite.Case):
            if re.search(pattern, name) and not re.search(LEFT_OUT, name):
                if getattr(getattr(suite.Case, name), "__unittest_skip__", False):
                    continue
                verdict = ranks.run(name, compresses=True)
                if verdict == "failed" and ranks.run(name, compresses=False) == "failed":
                    verdict = "failed with torch alone"
                tests_by_verdict[verdict].append(name)
    finally:
        ranks.stop()
    print(json.dumps(tests_by_verdict))


if __name__ == "__main__":
    main(*sys.argv[1:])
