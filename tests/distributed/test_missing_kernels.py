"""A build without kernels tells each process once that the CPU encodes its CUDA tensors, and what helps."""

import logging
from unittest import mock

import pytest
import simulated_gpu
import simulated_nccl
import torch
from processes import run_ranks

import dance.distributed as dd
import dance.patches
from dance.codecs import _native, fallback
from dance.gossip import ChocoGossip
from dance.local_sgd import LocalSGD


def collect_warnings(rank):
    find_problem = _native.cuda_problem
    simulated_gpu.start(simulated_gpu.build())
    _native.cuda_problem = find_problem
    _native._core.cuda_built = lambda: False
    model = torch.nn.Linear(256, 256).to("cuda")
    values = torch.ones(1 << 16, device="cuda")
    paths = {
        "gloo": lambda: dd.all_reduce(values, codec="int8"),
        "sites": lambda: dd.all_reduce(values, codec="int8", group=[[0], [1]]),
        "NCCL": lambda: dd.all_reduce(values, codec="int8", group=simulated_nccl.new_group()),
        "local SGD": lambda: LocalSGD(model, every=1).step(),
        "gossip": lambda: ChocoGossip(model, dance.topology.ring(2), "sign").step(),
        "patches": lambda: dance.patches.diff({"values": values}, {"values": values + 1}),
    }
    problems = {}
    for name, run in paths.items():
        fallback._has_warned = False
        with mock.patch.object(logging.getLogger("dance.distributed"), "warning") as warning:
            run()
            run()
        problems[name] = [call.args[1] for call in warning.call_args_list]
    return problems


@pytest.mark.processes
def test_every_path_names_the_command_once():
    simulated_gpu.require()
    for problems in run_ranks(collect_warnings, 2):
        for name, texts in problems.items():
            assert len(texts) == 1, name
            assert "pip install . --config-settings cmake.define.DANCE_CUDA=ON" in texts[0]
