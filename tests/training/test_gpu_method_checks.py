"""The checks of `lowrank` and of training in `make gpu-check` pass where all is right, and fail otherwise."""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stdout
from functools import cache
from unittest import mock

import pytest
import simulated_gpu
import simulated_nccl
import simulated_ranks
import torch
from processes import run_once, run_ranks
from trainer_nodes import direct, run_machines

from benchmarks.gpu import checks, image_bits, lowrank_bits, training
from dance.distributed.members.machine import Machine
from dance.gan.attached.coding.cosine import CosineCodec
from dance.lowrank.products import BatchedProducts

pytestmark = [pytest.mark.processes, pytest.mark.benchmarks]
slow = pytest.mark.slow
LATE_CASE = lowrank_bits.Case("lowrank:bits=0.25,wait=0.125", torch.float32, allows_tf32=False)


def run_main(module, *arguments):
    with redirect_stdout(io.StringIO()) as out:
        return module.main(arguments), out.getvalue().splitlines()


def tensor_cores(mantissa_bits, bmm=torch.bmm):
    """Where TF32 is allowed, products round their inputs. TF32 itself keeps 10 bits."""
    dropped = 23 - mantissa_bits

    def shorten(matrix):
        bits = matrix.contiguous().view(torch.int32) + (1 << (dropped - 1))
        return (bits & -(1 << dropped)).view(torch.float32)

    def multiply(*matrices, out):
        return bmm(*map(shorten, matrices) if torch.backends.cuda.matmul.allow_tf32 else matrices, out=out)

    return mock.patch.object(torch, "bmm", multiply)


def flip_a_bit(message, expand=lowrank_bits.expand):
    expand(message)
    if message.factors.is_cuda:
        message.grads[0].view(torch.int32)[12345] ^= 1


def compare_lowrank(_):
    simulated_gpu.start(simulated_gpu.build())
    gpu = torch.device("cuda")
    found = {}
    with tensor_cores(10):
        found["right"] = run_main(lowrank_bits)
    found["faults"] = simulated_gpu.faults()
    with tensor_cores(5), mock.patch.object(lowrank_bits, "CASES", lowrank_bits.CASES[:2]):
        found["coarse"] = run_main(lowrank_bits)
    with mock.patch.object(lowrank_bits, "expand", flip_a_bit):
        found["one bit"] = lowrank_bits.find_difference(LATE_CASE, gpu)
    with mock.patch.object(BatchedProducts, "deduct_late"):
        found["no deduction"] = lowrank_bits.find_difference(LATE_CASE, gpu)
    with (
        mock.patch.object(BatchedProducts, "deduct_late", side_effect=RuntimeError("CUDA error")),
        mock.patch.object(lowrank_bits, "CASES", [LATE_CASE, lowrank_bits.CASES[0]]),
    ):
        found["error"] = run_main(lowrank_bits)
    return found


@cache
def compared():
    simulated_gpu.require()
    return run_ranks(compare_lowrank, 1)[0]


@slow
def test_lowrank_has_the_bits_of_the_cpu_with_and_without_tf32():
    assert compared()["right"] == (0, [f"passed: {case}" for case in lowrank_bits.CASES])
    assert compared()["faults"] == []


@slow
def test_products_that_are_not_exact_fail_only_the_case_that_has_them():
    code, (without_tf32, with_tf32) = compared()["coarse"]
    assert code == 1
    assert without_tf32.startswith("passed")
    assert with_tf32.startswith("failed")
    assert "with TF32: the bits of the" in with_tf32


@slow
def test_one_wrong_bit_and_a_wrong_residual_are_found():
    assert compared()["one bit"] == "the bits of the gradients differ in step 0"
    assert compared()["no deduction"] == "the residuals differ in step 0"


@slow
def test_an_error_in_one_case_leaves_the_next():
    code, (first, second) = compared()["error"]
    assert (code, first) == (1, f"failed: {LATE_CASE}: RuntimeError('CUDA error')")
    assert second.startswith("passed")


def train_on_gpus(rank, _world):
    simulated_ranks.start(default_device=False)
    gpu = simulated_ranks.GPU
    outcomes = [*training.train_ddp(gpu), *training.train_gan(gpu)]
    problems = [training.find_problem(outcome) for outcome in outcomes]
    outcomes[0].weights.view(torch.int32)[0] ^= rank
    return problems, training.find_problem(outcomes[0]), simulated_gpu.faults()


@slow
def test_attach_and_the_gan_train_on_simulated_gpus():
    simulated_gpu.require()
    for problems, _, faults in run_once(train_on_gpus, 2):
        assert problems == [None] * 4
        assert faults == []


@slow
def test_weights_that_differ_in_one_bit_are_found():
    simulated_gpu.require()
    problems = [problem for _, problem, _ in run_once(train_on_gpus, 2)]
    assert problems == [None, "its weights differ from those of rank 0"]


def compare_images(_):
    simulated_gpu.start(simulated_gpu.build())
    right_code, _ = run_main(image_bits)
    with mock.patch.object(CosineCodec, "round", lambda _, images: images + images.is_cuda):
        wrong_code, _ = run_main(image_bits)
    return right_code, wrong_code, simulated_gpu.faults()


@slow
def test_images_have_the_bits_of_the_cpu_and_a_difference_is_found():
    simulated_gpu.require()
    assert run_ranks(compare_images, 1) == [(0, 1, [])]


def train_ac_gan_on_gpus(rank):
    simulated_ranks.start(default_device=False)
    with mock.patch.object(CosineCodec, "encode", autospec=True, side_effect=CosineCodec.encode) as encode:
        problems = [training.find_problem(outcome) for outcome in training.train_ac_gan(simulated_ranks.GPU)]
    dtypes = {call.args[1].dtype for call in encode.call_args_list if call.args[1].is_cuda}
    assert rank or dtypes == {torch.float32, torch.float16}, dtypes
    return problems, simulated_gpu.faults()


@slow
def test_the_pipelined_ac_gan_trains_through_the_image_codec_on_simulated_gpus():
    simulated_gpu.require()
    assert run_ranks(train_ac_gan_on_gpus, 2) == [([None, None], [])] * 2


def train_machine(_, device, loses_sums=False):
    if device == "cuda":
        simulated_gpu.start(simulated_gpu.build())
        simulated_nccl.stand_in()
    if loses_sums:
        Machine.add_up = lambda *_: None
    return run_main(training, "machine", "--device", device)


@slow
@pytest.mark.parametrize("is_simulated", [False, True])
def test_a_machine_of_two_ranks_trains(is_simulated):
    if is_simulated:
        simulated_gpu.require()
    device = "cuda" if is_simulated else "cpu"
    for code, [line] in direct(run_machines, train_machine, (2,), {"device": device}):
        assert (code, line[:15]) == (0, "passed: machine")


@slow
def test_a_machine_that_loses_the_gradients_of_a_rank_fails():
    (first_code, _), (code, [line]) = direct(
        run_machines, train_machine, (2,), {"device": "cpu", "loses_sums": True}
    )
    assert (first_code, code) == (0, 1)
    assert "its error has only gone" in line


def python(program):
    return [sys.executable, "-c", program]


def test_a_check_that_fails_crashes_or_hangs_gets_a_verdict():
    programs = ["print('passed: a\\nfailed: b'); exit(1)", "raise RuntimeError('CUDA error')", "pass"]
    verdicts = [checks.run_check(checks.Check("check", python(program))) for program in programs]
    assert [(verdict.result, verdict.reasons) for verdict in verdicts] == [
        ("failed", ["failed: b", "exit code 1"]),
        ("failed", ["RuntimeError: CUDA error", "exit code 1"]),
        ("passed", ()),
    ]
    hanging = checks.Check("check", python("import signal; signal.pause()"))
    assert checks.run_check(hanging, limit_s=1).reasons == ["no end within 1 s"]


@pytest.mark.parametrize(("num_gpus", "obstacle"), [(1, "it needs two GPUs"), (2, None)])
def test_the_machine_is_checked_only_with_two_gpus(num_gpus, obstacle):
    assert [check.obstacle for check in checks.list_checks(num_gpus) if "machine" in check.command] == [
        obstacle
    ]
