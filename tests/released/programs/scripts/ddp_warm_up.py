"""DDP under AdamW with a warm-up, for a model that may have a BatchNorm at ranks whose data differs."""

import argparse
import json

import torch
import torch.distributed as dist
from regression import ADAM_EPSILON, WIDTH, Model, evaluate, make_rows
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import dance

WARM_UP_STEPS = 6

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--norm", action="store_true")
parser.add_argument("--pass-optimizer", action="store_true")
parser.add_argument("--stop", type=int, default=10)
parser.add_argument("--save", action="store_true", help="save after the last step")
options = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
model = Model()
if options.norm:
    model.layers.insert(2, nn.BatchNorm1d(WIDTH))
ddp = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(ddp.parameters(), 0.01, eps=ADAM_EPSILON)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1.0, step / WARM_UP_STEPS))
if options.pass_optimizer:
    options.attach["optimizer"] = optimizer
compression = dance.ddp.attach(ddp, min_bytes=0, **options.attach)

checkpoints = dance.elastic.Checkpoints(
    "checkpoints", model=model, optimizer=optimizer, scheduler=scheduler, compression=compression
)
shift = rank if options.norm else 0
losses = []
for step in range(checkpoints.resume() + 1, options.stop + 1):
    optimizer.zero_grad()
    ddp(make_rows(32, seed=10 * step + rank) + shift)["loss"].backward()
    optimizer.step()
    scheduler.step()
    if step % 2 == 0:
        losses.append(evaluate(model))
if options.save:
    checkpoints.save(options.stop)
results = {"losses": losses}
if options.norm:
    results["running_mean"] = model.layers[2].running_mean[:8].tolist()
dist.barrier()
dist.destroy_process_group()
