"""Unchanged libraries under `compress_all`: equal results in at most 0.72 of the bytes that TCP counts."""

from __future__ import annotations

import os
import sys
import tempfile
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import run_once, run_ranks
from tcp_bytes import counted
from torch import nn

from dance.integrations import compress_all
from dance.integrations.any_program.operators import can_read_reduce_op

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="bytes are read from Linux's tcp_info"),
    pytest.mark.skipif(not can_read_reduce_op(), reason="this torch hides the operation of a reduction"),
]
STEPS, WIDTH = 2, 256
IDS = torch.randint(256, (2 * STEPS, 128), generator=torch.Generator().manual_seed(0))
# Prepares a program; returns its steps, and a function that returns what they have computed.
Program = Callable[[], tuple[Callable[[], Any], Callable[[], list[torch.Tensor]]]]


def compared(program: Program) -> tuple[bool, float]:
    """Returns whether the results with and without compression are equal, and the ratio of their bytes."""
    results, sizes = [], []
    for compresses in (False, True):
        with compress_all(always=True) if compresses else nullcontext():
            steps, result = program()
            sizes.append(counted(steps)[1])
            results.append(torch.cat([each.detach().reshape(-1) for each in result()]))
    assert results[0].isfinite().all()
    assert results[0].any()
    return torch.equal(*results), sizes[1] / sizes[0]


def pipeline() -> Any:
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    torch.manual_seed(rank := dist.get_rank())
    half = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH)).bfloat16()
    x = torch.randn(4 * 256, WIDTH).bfloat16()
    schedule = Schedule1F1B(PipelineStage(half, rank, 2, torch.device("cpu")), 4, loss_fn=nn.MSELoss())
    step = partial(schedule.step, x) if rank == 0 else partial(schedule.step, target=x)
    step()  # exchanges the shapes
    return step, lambda: [each.grad for each in half.parameters()]


def in_two_stages(rank: int) -> tuple[bool, float]:
    return compared(pipeline)


def test_a_1f1b_pipeline() -> None:
    for is_equal, share in run_ranks(in_two_stages, 2):
        assert is_equal
        assert share <= 0.72


def load(folder: str, **options: Any) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16, **options)


def trainer_with_fsdp2(folder: str) -> Any:
    from transformers import Trainer, TrainingArguments
    from transformers.distributed import DistributedConfig

    model = load(folder, distributed_config=DistributedConfig(fsdp_size=2))
    arguments = TrainingArguments(
        f"{folder}/out",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        learning_rate=1e-3,
        use_cpu=True,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in IDS])
    return trainer.train, lambda: [each.full_tensor() for each in model.parameters()]


def tensor_parallel(folder: str) -> Any:
    model, logits = load(folder, tp_plan="auto"), []
    return lambda: logits.append(model(IDS).logits + 0), lambda: logits


def zero(folder: str, stage: int) -> Any:
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # ranks of one machine would bypass gloo
    model = load(folder)
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "bf16": {"enabled": True},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": stage,
            "reduce_bucket_size": 1e6,
            "allgather_bucket_size": 1e6,
            "stage3_param_persistence_threshold": 1e4,
        },
    }
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def steps() -> None:
        for row in IDS[dist.get_rank() :: 2]:
            engine.backward(engine(row[None], labels=row[None]).loss)
            engine.step()

    def weights() -> list[torch.Tensor]:
        with deepspeed.zero.GatheredParameters([*model.parameters()], enabled=stage == 3):
            return [each.detach().clone() for each in model.parameters()]

    return steps, weights


PROGRAMS = {
    "Trainer with FSDP2": trainer_with_fsdp2,
    "tp_plan": tensor_parallel,
    "ZeRO-2": partial(zero, stage=2),
    "ZeRO-3": partial(zero, stage=3),
}


def error_beside_padding() -> float:
    """Returns the relative error of ZeRO-3's reduce-scatter in int8, with NaN in all uninitialized memory."""
    import deepspeed
    from deepspeed.runtime.comm.coalesced_collectives import reduce_scatter_coalesced

    deepspeed.init_distributed("gloo")
    torch.manual_seed(dist.get_rank())
    gradients, means = [torch.randn(numel) for numel in (20_001, 1, 30_000, 777)], []
    torch.use_deterministic_algorithms(True)
    for sums in ("none", "int8"):
        with compress_all(sums=sums):
            means.append(torch.cat(reduce_scatter_coalesced(gradients)))
    torch.use_deterministic_algorithms(False)
    return float((means[1] - means[0]).norm() / means[0].norm())


def all_programs(rank: int, world: int) -> dict[str, Any]:
    """They share their processes, because importing transformers takes longer than all of them."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", DS_ACCELERATOR="cpu", HF_HUB_OFFLINE="1")
    warnings.simplefilter("ignore")
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_attention_heads": 4}
    with tempfile.TemporaryDirectory() as own:
        if rank == 0:
            LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=2, **sizes)).save_pretrained(own)
        dist.broadcast_object_list(folder := [own])
        names = [each for each in PROGRAMS if "ZeRO" not in each or find_spec("deepspeed")]
        found = {name: compared(partial(PROGRAMS[name], folder[0])) for name in names}
        dist.barrier()
    return found | {"padding": find_spec("deepspeed") and error_beside_padding()}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.sampled(2)
def test_libraries(name: str) -> None:
    for package in ("transformers", "accelerate", *["deepspeed"] * ("ZeRO" in name)):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed")
    for found in run_once(all_programs, 2):
        is_equal, share = found[name]
        print(f"{name}: {share:.3f} of the bytes")
        assert is_equal
        assert share <= 0.72


@pytest.mark.slow
def test_the_uninitialized_padding_of_zero_3_does_not_spoil_a_lossy_sum() -> None:
    if find_spec("deepspeed") is None:
        pytest.skip("deepspeed is not installed")
    for found in run_once(all_programs, 2):
        assert 0 < found["padding"] < 0.02  # a step of int8 is 1/127 of about 3 deviations
