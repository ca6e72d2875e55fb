"""Compressed gradients under DDP or HSDP, with clipping, evaluations, saves and a scheduler in a hook."""

import argparse
import json
import os
import signal
import time

import torch
import torch.distributed as dist
from regression import ADAM_EPSILON, Model, evaluate, make_rows
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import dance

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--wrapper", choices=["ddp", "hsdp"], default="ddp")
parser.add_argument("--adam", action="store_true")
parser.add_argument("--pass-optimizer", action="store_true")
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--stop", type=int, default=8)
parser.add_argument("--save", action="store_true", help="save every second step, and resume")
parser.add_argument("--kill-in-save", type=int, help="the step whose checkpoint rank 1 does not complete")
options = parser.parse_args()


def die(*_):
    time.sleep(5)  # while rank 0 writes its files
    os.kill(os.getpid(), signal.SIGKILL)


dist.init_process_group("gloo")
rank = dist.get_rank()
model = Model()
if options.wrapper == "ddp":
    wrapped = DistributedDataParallel(model)
    attach = dance.ddp.attach
else:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    wrapped = fully_shard(model, mesh=mesh, reshard_after_forward=True)
    attach = dance.fsdp.attach
if options.adam:
    optimizer = torch.optim.AdamW(wrapped.parameters(), 0.01, eps=ADAM_EPSILON)
else:
    optimizer = torch.optim.SGD(wrapped.parameters(), 0.5, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
optimizer.register_step_post_hook(lambda *_: scheduler.step())
if options.pass_optimizer:
    options.attach["optimizer"] = optimizer
compression = attach(wrapped, min_bytes=0, **options.attach)

checkpoints = dance.elastic.Checkpoints(
    "checkpoints", model=model, optimizer=optimizer, scheduler=scheduler, compression=compression
)
losses = []
for step in range(checkpoints.resume() + 1, options.stop + 1):
    optimizer.zero_grad()
    for rows in make_rows(32, seed=10 * step + rank).chunk(options.accumulate):
        loss = wrapped(rows)["loss"] / options.accumulate
        loss.backward()
    torch.nn.utils.clip_grad_norm_(wrapped.parameters(), 0.3)
    optimizer.step()
    if step % 2 == 0:
        losses.append(evaluate(wrapped))
    if step == options.kill_in_save and rank == 1:
        os.fsync = die
    if step % 2 == 0 and options.save:
        checkpoints.save(step)
results = {"losses": losses}
dist.barrier()
dist.destroy_process_group()
