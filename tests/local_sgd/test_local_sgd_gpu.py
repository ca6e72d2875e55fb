"""Local SGD on simulated GPUs: ranks with and without one mix over gloo, and the host rarely waits."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any
from unittest import mock

import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from pcie import count_copies
from processes import run_once, run_ranks

from benchmarks.gpu_counts import local_sgd as counts
from dance.codecs import _native
from dance.distributed.engine.pieces import GPU_SPAN_NUMEL
from dance.distributed.members import Members
from dance.local_sgd import LocalSGD, diloco

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CPU = torch.device("cpu")
GPU = torch.device("cuda", 0)
CASES: dict[str, dict[str, Any]] = {
    "delay": {},
    "no delay": {"delay": 0},
    "bfloat16": {"dtype": torch.bfloat16},
    "complex": {"dtype": torch.complex64},
    "sparse": {"codec": "topk:ratio=0.1"},
    "low memory": {"low_memory": True},
    "low rank": {"low_rank": 2},
    "diloco": {"outer_optimizer": diloco},
    "two levels": {"group": [[0, 1], [2]]},
    "members": {},
    "no kernels": {},
}


def _train(
    rank: int, device: torch.device, dtype: torch.dtype = torch.float32, **options: Any
) -> dict[str, Any]:
    """Trains with a resume in the middle; counts blocking copies before it."""
    torch.manual_seed(rank)
    weights = {name: torch.zeros(60, 50, dtype=dtype, device=device) for name in "abc"}
    changes = torch.randn(6, 3, 60, 50, dtype=dtype).to(device)
    local = LocalSGD(
        weights, **{"every": 2, "delay": 1, "codec": "eden:bits=1", "sync_codec": "int8", **options}
    )

    def take_steps(steps: range) -> None:
        for step in steps:
            for weight, change in zip(weights.values(), changes[step], strict=True):
                weight += change
            local.step()

    take_steps(range(1))
    with count_copies(GPU) as copies:
        take_steps(range(1, 4))
    if local.members is None:  # they would regroup
        local.load_state_dict(local.state_dict())
    take_steps(range(4, 6))
    local.sync()
    dist.barrier()
    local.close()
    return {
        "weights": [weight.cpu().tolist() for weight in weights.values()],
        "blocking_copies": copies.blocking_sizes,
        "residuals_on_gpu": local.feedback is not None and local.feedback.residual("a").is_cuda,
        "faults": simulated_gpu.faults(),
    }


def _train_all_cases(rank: int, port: int) -> dict[str, Any]:
    simulated_gpu.start(simulated_gpu.build())
    results = {}
    for name, options in CASES.items():
        on_cpus = _train(rank, CPU, **options)
        if name == "members":
            options = {"members": Members(dist.TCPStore("127.0.0.1", port), rank, range(3), timeout_s=60.0)}
        without_kernels = mock.patch.object(_native, "cuda_problem", return_value="old driver")
        with without_kernels if name == "no kernels" else nullcontext():
            results[name] = on_cpus, _train(rank, CPU if rank == 1 else GPU, **options)
    return results


@pytest.fixture(scope="module")
def mixed_runs() -> list[dict[str, Any]]:
    simulated_gpu.require()
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    return run_ranks(_train_all_cases, 3, store.port)


@pytest.mark.parametrize("name", CASES)
def test_ranks_with_and_without_a_gpu_get_the_bits_of_cpus(mixed_runs: Any, name: str) -> None:
    expected = mixed_runs[0][name][0]["weights"]
    for rank, results in enumerate(mixed_runs):
        _, mixed = results[name]
        assert mixed["faults"] == []
        assert mixed["blocking_copies"] == []
        assert mixed["weights"] == expected
        has_residuals_on_gpu = rank != 1 and name not in ("two levels", "no kernels", "low memory")
        assert mixed["residuals_on_gpu"] == has_residuals_on_gpu


def _change_frozen_weight(
    rank: int, device: torch.device, steps_after: int, *, is_hidden: bool
) -> list[float]:
    """Sets a frozen weight to the rank; returns it after some steps, and a sync if autograd saw nothing."""
    frozen = torch.nn.Parameter(torch.zeros(2, device=device), requires_grad=False)
    local = LocalSGD(torch.nn.ParameterList([torch.zeros(100, device=device), frozen]), every=1, delay=1)
    for _ in range(3):
        local.step()
    values = frozen.data if is_hidden else frozen
    values.fill_(rank)
    for _ in range(steps_after):
        local.step()
    if is_hidden:
        local.sync()
    return frozen.cpu().tolist()


def _measure_wait(group: Any, *, training_s: float, message_s: float) -> float:
    """Returns ``wait_s`` of two rounds in which the GPU spends these made-up times."""
    local = LocalSGD({"w": torch.zeros(1 << 12, device=GPU)}, every=1, group=group)
    encode = _native.encode

    def encode_slowly(*args: Any) -> Any:
        simulated_gpu.spend(message_s)
        return encode(*args)

    with mock.patch.object(_native, "encode", encode_slowly):
        for _ in range(2):
            simulated_gpu.spend(training_s)
            local.step()
    return local.stats()["wait_s"]


def _send_large_message(rank: int, device: torch.device) -> list[float]:
    weight = torch.zeros(GPU_SPAN_NUMEL + 1000, dtype=torch.bfloat16, device=device)
    local = LocalSGD({"w": weight}, every=1, codec="sign")
    weight += 1 + rank
    local.step()
    return [float(extreme) for extreme in weight.cpu().aminmax()]


def _observe_two_ranks(rank: int, world: int) -> dict[str, Any]:
    simulated_gpu.start(simulated_gpu.build())
    nccl = simulated_nccl.new_group()
    mixed_device = GPU if rank else CPU
    return {
        "pcie": [count.value for count in counts.count_pcie_traffic()],
        "host_waits": counts.count_host_waits(nccl),
        "operations": [counts.estimate_operations(group) for group in (nccl, None)],
        "frozen": [
            _change_frozen_weight(rank, GPU, 0, is_hidden=True),
            _change_frozen_weight(rank, mixed_device, 3, is_hidden=True),
            _change_frozen_weight(rank, GPU, 3, is_hidden=False),
            _change_frozen_weight(rank, mixed_device, 3, is_hidden=False),
        ],
        "wait_s": [_measure_wait(group, training_s=1e6, message_s=1e4) for group in (nccl, None)],
        "large": [_send_large_message(rank, device) for device in (GPU, mixed_device)],
        "faults": simulated_gpu.faults(),
    }


@pytest.fixture
def observed() -> dict[str, Any]:
    simulated_gpu.require()
    first, second = run_once(_observe_two_ranks, 2)
    assert first["faults"] == second["faults"] == []
    return second


def test_only_packets_cross_pcie(observed: Any) -> None:
    pcie_ratio, blocking_copies = observed["pcie"]
    assert 0.9 <= pcie_ratio <= 1.2
    assert blocking_copies == 0


def test_frozen_tensors_cost_no_wait(observed: Any) -> None:
    assert observed["host_waits"] == 1


def test_a_billion_parameters_take_few_operations(observed: Any) -> None:
    assert max(observed["operations"]) <= 400


def test_a_write_to_a_frozen_weight_is_averaged(observed: Any) -> None:
    assert observed["frozen"] == [[0.5, 0.5]] * 4


def test_waiting_counts_the_gpu_time_of_messages_and_not_that_of_training(observed: Any) -> None:
    assert [round(seconds, -4) for seconds in observed["wait_s"]] == [2e4, 2e4]


def test_ranks_agree_on_the_packets_of_a_large_message(observed: Any) -> None:
    assert observed["large"] == [[1.5, 1.5]] * 2
