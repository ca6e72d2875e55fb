"""Importing dance changes nothing in torch, and ``close`` restores what an entrance has changed.

What remains here is what the docstring of dance/base/patching.py lists.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks
from sharded_net import fsdp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader
from torch_state import recording_changes
from trainers import LINE, Net, arguments, at_ranks, lit, rows, take_step

import dance.gan
import dance.integrations
import dance.synchronous
import dance.topology
from dance.distributed.members import Members
from dance.gossip import ChocoGossip
from dance.local_sgd import LocalSGD

pytestmark = pytest.mark.processes
ROOT = Path(__file__).parents[2]
IMPORT_ALL = """
import importlib, pathlib, sys
import torch_state

for library in sys.argv[1].split():
    importlib.import_module(library)
paths = [path.with_suffix("") for pattern in sys.argv[2].split() for path in pathlib.Path().glob(pattern)]
assert paths and "dance" not in sys.modules
with torch_state.recording_changes() as changes:
    for path in paths:
        if path.name != "__main__" and "startup" not in path.parts:  # those are programs
            importlib.import_module(".".join(path.parts).removesuffix(".__init__"))
print(changes)
"""


@pytest.mark.parametrize(
    ("libraries", "patterns"),
    [
        ("torch.distributed.fsdp", "dance/*/__init__.py dance/gan/attached/**/*.py"),
        pytest.param("torch.distributed.fsdp transformers.trainer", "dance/**/*.py", marks=pytest.mark.slow),
    ],
)
def test_imports_change_nothing(libraries: str, patterns: str) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests" / "support")}
    command = [sys.executable, "-c", IMPORT_ALL, f"torch._dynamo {libraries}", patterns]
    result = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=HANGS_S
    )
    assert result.stdout.strip() == "[]", result.stderr


def make_network(width: int = 4) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Returns a model and its optimizer, which has taken a step: torch patches itself for the first one."""
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, width))
    optimizer = torch.optim.Adam(model.parameters())
    train(model, optimizer)
    return model, optimizer


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    model(torch.randn(4, 4)).square().mean().backward()
    optimizer.step()


def make_members(rank: int) -> Members:
    store = dist.PrefixStore("members", dist.distributed_c10d._get_default_store())
    return Members(store, rank, (0, 1), timeout_s=HANGS_S)


def use_method(rank: int, method: str) -> list[str]:
    model, optimizer = make_network()
    with recording_changes(model, optimizer) as changes:
        if method == "synchronous":
            attached = dance.synchronous.attach(model, optimizer, members=make_members(rank))
            for _ in attached.steps(2):
                train(model, optimizer)
        else:
            if method == "gossip":
                attached = ChocoGossip(model, dance.topology.ring(2), "int8")
            else:
                attached = LocalSGD(model, every=2, scale_lr=optimizer)
            for _ in range(2):
                train(model, optimizer)
                attached.step()
        attached.close()
    return changes


@pytest.mark.parametrize("method", ["synchronous", "local SGD", "gossip"])
def test_a_method_restores_everything(method: str) -> None:
    assert run_ranks(use_method, 2, method) == [[], []]


def use_wrapper(rank: int, wrapper: str) -> list[str]:
    model, _ = make_network()
    if wrapper == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        fsdp.fully_shard(model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard")))
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    train(model, optimizer)
    with recording_changes(model, optimizer) as changes:
        state = dance.attach(model, optimizer)
        train(model, optimizer)
        state.close()
    train(model, optimizer)
    return [change for change in changes if not change.endswith("._comm_hooks")]


@pytest.mark.parametrize("wrapper", ["DDP", "HSDP"])
def test_a_wrapped_model_gets_everything_back(wrapper: str) -> None:
    assert run_ranks(use_wrapper, 2, wrapper) == [[], []]


def swap_after_close(rank: int) -> bool:
    model, optimizer = make_network()
    local = LocalSGD(model, every=2)
    local.close()
    for _ in range(2):
        train(model, optimizer)
        local.step()
    for param in model.parameters():
        param.data.add_(1.0)
    return local.has_swapped_weights()


def test_local_sgd_that_steps_after_close_watches_again() -> None:
    assert run_ranks(swap_after_close, 2) == [True, True]


def use_gan(rank: int, options: dict[str, Any]) -> list[str]:
    generator, g_optimizer = make_network()
    discriminator, d_optimizer = make_network(1)
    with recording_changes(generator, g_optimizer, discriminator, d_optimizer) as changes:
        gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, **options)
        for real in gan.batches([torch.randn(4, 4)] * 2):
            d_optimizer.zero_grad()
            fake = generator(torch.randn(4, 4))
            (discriminator(fake.detach()) - discriminator(real)).mean().backward()
            d_optimizer.step()
            g_optimizer.zero_grad()
            discriminator(fake).mean().neg().backward()
            g_optimizer.step()
        gan.close()
    return [name for name in changes if not name.endswith("_optimizer_state_dict_post_hooks")]  # the mark


@pytest.mark.parametrize("options", [{"layout": "data-parallel"}, {"method": "synchronous"}], ids=str)
def test_a_gan_restores_everything(options: dict[str, Any]) -> None:
    assert run_ranks(use_gan, 2, options) == [[], []]


def test_a_model_parallel_gan_keeps_only_the_guards_of_networks_that_a_rank_lacks() -> None:
    g_node, site = run_ranks(use_gan, 2, {})
    assert all(name.endswith("._state_dict_pre_hooks") for name in g_node), g_node
    generator_parts = ("Sequential[0].", "Sequential[4].", "Adam[1].", "Parameter[", "_Weight[")
    assert all(name.startswith(generator_parts) for name in site), site


def use_members_from_env(rank: int) -> tuple[list[str], list[str]]:
    dist.destroy_process_group()
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    os.environ.update(MASTER_PORT=str(port))
    with recording_changes() as changes:
        with recording_changes() as changes_in_run:
            members = Members.from_env()
            members.regroup()
        members.close()
    return changes_in_run, changes


@pytest.mark.slow
def test_members_from_the_environment_restore_accelerate_and_the_hook_of_errors() -> None:
    [rank] = at_ranks(use_members_from_env, world=1)
    assert rank.found == (["accelerate.state.PartialState.__init__", "sys.excepthook"], [])


def use_accelerator(rank: int, line: dict[str, Any], has_members: bool) -> list[str]:
    from accelerate import Accelerator

    make_network()
    torch.optim.AdamW(Net().parameters())
    line = line | ({"members": make_members(rank)} if has_members else {})
    accelerator, model = Accelerator(cpu=True), Net()
    optimizer = torch.optim.AdamW(model.parameters())
    with recording_changes(accelerator, model, optimizer) as changes:
        attached = dance.integrations.attach(accelerator, **line)
        prepared_model, prepared_optimizer = accelerator.prepare(model, optimizer)
        for step in attached.steps(2) if has_members and not attached.is_local else range(2):
            take_step(accelerator, prepared_model, prepared_optimizer, step)
        attached.sync()
        attached.close()
        attached.close()
    assert attached.bytes_sent > 0
    assert "step" not in vars(prepared_optimizer)
    assert not hasattr(accelerator, "_dance_attachment")
    return changes


def use_trainer(rank: int, line: dict[str, Any], has_members: bool) -> list[str]:
    from transformers import Trainer

    Trainer(Net(), arguments(max_steps=1), None, rows(8)).train()  # loads what is imported on demand
    line = line | ({"members": make_members(rank)} if has_members else {})
    trainer = Trainer(Net(), arguments(max_steps=2), None, rows(8))
    with recording_changes(trainer, trainer.accelerator, trainer.callback_handler, trainer.model) as changes:
        attached = dance.integrations.attach(trainer, **line)
        trainer.train()
        attached.close()
    assert trainer.args.output_dir == "out"
    if not has_members:
        trainer.train()
    if not has_members and attached.is_local:  # a DDP module takes no second hook
        attached = dance.integrations.attach(trainer, **line)
        trainer.train()
        assert attached.bytes_sent > 0
    return [name for name in changes if not name.endswith((".model_wrapped", ".optimizer", ".lr_scheduler"))]


def use_lightning(rank: int, line: dict[str, Any], has_members: bool) -> list[str]:
    trainer, module = lit(line=line, max_steps=1)
    trainer.fit(module, DataLoader(rows(8), 2))  # loads what is imported on demand
    trainer._dance_attachment.close()
    trainer, module = lit(line=line, max_steps=2)
    trainer._dance_attachment.close()
    loops = (trainer.fit_loop, trainer.fit_loop.epoch_loop, trainer.fit_loop.epoch_loop._results)
    parts = (trainer, trainer.strategy, trainer._data_connector, trainer._signal_connector, *loops)
    with recording_changes(*parts, module) as changes:
        attached = dance.integrations.attach(trainer, **line)
        trainer.fit(module, DataLoader(rows(8), 2))
        attached.close()
    assert "init_sync" not in trainer.strategy._ddp_kwargs
    assert module.forward.__func__ is type(module).forward  # Lightning's DDP leaves it on the instance
    return [name for name in changes if not name.endswith(("._model", "._lightning_module", ".forward"))]


@pytest.mark.slow
@pytest.mark.parametrize("line", [LINE, {"codec": "lowrank"}], ids=["local SGD", "gradients"])
@pytest.mark.parametrize(
    ("use", "has_members"),
    [
        (use_accelerator, False),
        (use_accelerator, True),
        (use_trainer, False),
        (use_trainer, True),
        (use_lightning, False),
    ],
)
def test_a_trainer_is_restored(use: Any, has_members: bool, line: dict[str, Any]) -> None:
    assert [rank.found for rank in at_ranks(use, line, has_members)] == [[], []]


def use_compress_all(rank: int) -> list[str]:
    with recording_changes() as changes, dance.integrations.compress_all():
        dist.all_reduce(torch.randn(1 << 16))
    return changes


def test_compress_all_keeps_only_its_hooks_into_groups_and_handles() -> None:
    kept = r"\.(Work\.\w+|shutdown|_shutdown_backend|_(start|end)_coalescing|_new_process_group_helper)$"
    for changes in run_ranks(use_compress_all, 2):
        assert [name for name in changes if not re.search(kept, name)] == []
