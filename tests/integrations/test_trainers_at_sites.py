"""`attach` for sites that shard the model, and for nodes that are lost and return."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from trainers import LINE, Net, arguments, at_ranks, llama, prepared, rows, take_step, weights

from dance.distributed.members import Members
from dance.integrations import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]

STEPS, SAVED = 8, 5
EXACT = {"every": 4, "codec": "none"}
GRADIENTS = {"codec": "int8", "min_bytes": 0}
TOKENS = torch.randint(32, (64, 6), generator=torch.Generator().manual_seed(0))


def as_on_gpus(accelerator: Any, how: str) -> None:
    """Gives ``accelerator`` the state that its constructor makes for FSDP2, which it ignores on a CPU."""
    from accelerate import FullyShardedDataParallelPlugin, PartialState
    from accelerate.utils import DistributedType

    kind = "SHARDED_STATE_DICT" if "shards" in how else "FULL_STATE_DICT"
    accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2, auto_wrap_policy="transformer_based_wrap", state_dict_type=kind
    )
    accelerator.state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
    PartialState.wait_for_everyone = lambda _: dist.barrier()  # it would name a GPU


def model_for(how: str) -> Any:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model = llama()
    if "loaded" in how:
        from transformers.distributed import DistributedConfig

        model.save_pretrained("llama")
        dist.barrier()
        return model.from_pretrained(
            "llama", distributed_config=DistributedConfig(fsdp_size=2, dp_replicate_size=2)
        )
    if "by hand" in how:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("between", "within"))
        for each in (*model.model.layers, model):
            fully_shard(each, mesh=mesh if "HSDP" in how else mesh["within"])
    return model


def with_transformers(how: str, line: Any, resumes: bool) -> tuple[Any, Any]:
    from transformers import Trainer

    more = {"save_strategy": "steps", "save_steps": SAVED, "save_only_model": "loaded" in how}
    more |= {"eval_strategy": "steps", "eval_steps": 3, "gradient_accumulation_steps": 2}
    data = [{"input_ids": row, "labels": row} for row in TOKENS]
    trainer = Trainer(model_for(how), arguments(max_steps=STEPS, **more), None, data, data[:8])
    if "plugin" in how:
        as_on_gpus(trainer.accelerator, how)
        trainer.is_fsdp_enabled = True
    attached = attach(trainer, **line)
    trainer.train(f"out/checkpoint-{SAVED}" if resumes and "loaded" not in how else None)
    trainer.save_model("final")
    return trainer.model, attached


def with_accelerate(how: str, line: Any, resumes: bool) -> tuple[Any, Any]:
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator, model = Accelerator(cpu=True), model_for(how)
    if "plugin" in how:
        as_on_gpus(accelerator, how)
    attached = attach(accelerator, **line)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
    if resumes:
        accelerator.load_state("out")
    for step in range(SAVED * resumes, STEPS):
        x = TOKENS.view(STEPS, 4, 2, 6)[step, dist.get_rank()]
        accelerator.backward(model(input_ids=x, labels=x).loss)
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == SAVED and line != EXACT:
            accelerator.save_state("out")
    accelerator.save_model(model, "final")
    return model, attached


def trained_twice(rank: int, train: Any, how: str, line: Any) -> Any:
    from safetensors.torch import load_file

    ends = []
    for resumes in (False, True)[: 1 + (line != EXACT)]:
        model, attached = train(how, line, resumes)
        ends.append(weights(model))
        dist.barrier()
    saved = llama()
    saved.load_state_dict(load_file("final/model.safetensors"))
    return ends, weights(saved), attached.stats()


@pytest.mark.parametrize(
    ("train", "how", "line"),
    [
        *((with_transformers, how, LINE) for how in ("plugin", "by hand", "loaded")),
        *((with_accelerate, how, LINE) for how in ("plugin shards", "HSDP by hand")),
        (with_transformers, "plugin", GRADIENTS),
        (with_accelerate, "HSDP by hand", GRADIENTS),
    ],
    ids=lambda each: (
        getattr(each, "__name__", None) or str(each.get("codec") if isinstance(each, dict) else each)
    ),
)
@pytest.mark.sampled(2)
def test_sharded_sites_end_with_the_saved_model_and_resume_exactly(train: Any, how: str, line: Any) -> None:
    ranks = at_ranks(trained_twice, train, how, line, world=4, site=2)
    end = ranks[0].found[1]
    assert end != weights(llama())
    for rank in ranks:
        assert (rank.found[0], rank.warned) == ([end, end], "")
        assert 0 < rank.found[2]["bytes_sent"] < rank.found[2]["ddp_bytes"]


@pytest.mark.parametrize("how", ["plugin", "HSDP by hand"])
def test_each_sharded_site_trains_alone_between_rounds(how: str) -> None:
    """The oracle is one process, in which a model for each site takes the batches of both its ranks."""
    sites = [llama(), llama()]
    optimizers = [torch.optim.AdamW(each.parameters(), 0.01) for each in sites]
    for step in range(STEPS):
        for model, optimizer, x in zip(sites, optimizers, TOKENS.view(STEPS, 2, 4, 6)[step], strict=True):
            model(input_ids=x, labels=x).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        for one, two in zip(*(each.parameters() for each in sites), strict=True) if step % 4 == 3 else ():
            one.data.copy_(two.data.lerp_(one.data, 0.5))
    [end], *_ = at_ranks(trained_twice, with_accelerate, how, EXACT, world=4, site=2)[0].found
    # Adam moves a weight by up to 0.01 a step, and magnifies the rounding of a gradient near zero.
    assert end == pytest.approx(weights(sites[0]), abs=1e-3)


def refused(rank: int) -> None:
    with pytest.raises(ValueError, match=r"over all 4 ranks.*ParallelismConfig\(dp_replicate_size"):
        with_accelerate("plugin", LINE, False)
    with pytest.raises(ValueError, match="over 2 of 4 ranks, so nothing would pass between the sites"):
        with_accelerate("by hand", GRADIENTS, False)
    with pytest.raises(ValueError, match="'rules' is not for a model under FSDP"):
        with_accelerate("HSDP by hand", {"rules": {}}, False)


def test_shardings_that_cannot_work_are_refused_before_the_first_step() -> None:
    at_ranks(refused, world=4)


def losing_a_node(rank: int, line: Any, returns: bool) -> Any:
    """Node 2 fails in its sixth step; it may come back, with the model and step count of a first start."""
    from transformers import Trainer, TrainerCallback

    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) if rank == 0 else None
    dist.broadcast_object_list(port := [server and server.port])

    def train(fails: bool) -> Any:
        class Fails(TrainerCallback):
            def on_step_end(self, args, state, control, **_):
                steps.append(state.global_step)
                if fails and state.global_step == 6:
                    raise ConnectionAbortedError
                if returns and rank < 2 and state.global_step == 17:
                    while 2 not in (*members.waiting(), *attached.states[0].nodes):
                        time.sleep(0.05)

        steps, more = (
            [],
            {"save_strategy": "steps", "save_steps": 7, "eval_strategy": "steps", "eval_steps": 5},
        )
        trainer = Trainer(
            Net(), arguments(max_steps=30, **more), None, rows(20), rows(4), callbacks=[Fails()]
        )
        members = Members(dist.TCPStore("127.0.0.1", port[0]), rank, range(3), timeout_s=20.0)
        attached = attach(trainer, **line, members=members)
        try:
            trainer.train()
        except ConnectionAbortedError:
            members.close()
            return None
        saved = sorted(each.name for each in Path(trainer.args.output_dir).glob("checkpoint-*/model*"))
        return weights(trainer.model), trainer.lr_scheduler.last_epoch, steps, trainer.model.seen[True], saved

    found = train(fails=rank == 2)
    while rank == 2 and returns and not Path("out/checkpoint-14").exists():
        time.sleep(0.05)
    found = train(fails=False) if rank == 2 and returns else found
    Path(f"ended{rank}").touch()
    while rank == 0 and sum(each.startswith("ended") for each in os.listdir()) < 3:  # it has the store
        time.sleep(0.05)
    return found


@pytest.mark.parametrize(
    ("line", "returns"),
    [({"every": 4}, True), (LINE, True), (LINE, False), (LINE | {"extra_steps": 2}, True)],
)
def test_with_members_a_lost_node_does_not_end_the_trainer(line: Any, returns: bool) -> None:
    nodes = [rank.found for rank in at_ranks(losing_a_node, line, returns, world=3)][: 2 + returns]
    for end, _, steps, _, saved in nodes:
        assert (end, steps[-1]) == (nodes[0][0], 30)
        assert saved
    assert nodes[0][3] != nodes[1][3]  # each node has its own order
    if returns:
        assert nodes[2][2][0] > 14  # it starts again once that step is saved
        assert nodes[2][1] >= 30  # its scheduler has caught up


def losing_a_node_in_a_loop(rank: int) -> Any:
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) if rank == 0 else None
    dist.broadcast_object_list(port := [server and server.port])
    members = Members(dist.TCPStore("127.0.0.1", port[0]), rank, range(3), timeout_s=20.0)
    accelerator, model, optimizer = prepared(LINE | {"members": members})
    (local,), step = accelerator.attached.states, 0
    while local.round < 6 and (rank, step) != (2, 6):
        take_step(accelerator, model, optimizer, 3 * (step := step + 1) + rank)
    members.close() if rank == 2 else accelerator.end_training()
    Path(f"ended{rank}").touch()
    while rank == 0 and sum(each.startswith("ended") for each in os.listdir()) < 3:  # it has the store
        time.sleep(0.05)
    return weights(model), local.round


def test_with_members_a_lost_node_does_not_end_a_loop_under_accelerate() -> None:
    first, second, lost = (rank.found for rank in at_ranks(losing_a_node_in_a_loop, world=3))
    assert first == second
    assert first[1] >= 6 > lost[1]
