"""`dance.attach` with epochs and its own checkpoint: under DDP, HSDP or FSDP2, or with members."""

import argparse
import json
import os

import torch
import torch.distributed as dist
from regression import evaluate, make_rows
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
from wide_regression import WideModel

import dance

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--wrapper", choices=["ddp", "hsdp", "fsdp"], default="ddp")
parser.add_argument("--members", action="store_true")
parser.add_argument("--save", action="store_true", help="save after the first epoch, and stop")
options = parser.parse_args()

if options.members:
    options.attach["members"] = dance.Members.per_machine()
else:
    dist.init_process_group("gloo")
model = WideModel()
if options.wrapper == "ddp":
    wrapped = DistributedDataParallel(model)
elif options.wrapper == "hsdp":
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    wrapped = fully_shard(model, mesh=mesh, reshard_after_forward=True)
else:
    wrapped = fully_shard(model, mesh=init_device_mesh("cpu", (2,)), reshard_after_forward=True)
optimizer = torch.optim.SGD(wrapped.parameters(), 0.1, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
state = dance.attach(wrapped, optimizer, **options.attach)
if options.members:
    state.register(scheduler=scheduler)

parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "state": state}
path = f"rank-{os.environ['RANK']}.pt"
if os.path.exists(path):
    for name, saved in torch.load(path).items():
        parts[name].load_state_dict(saved)

rows = make_rows(192, seed=0)
loader = DataLoader(rows, 32, sampler=DistributedSampler(rows))
count_epochs = state.epochs if options.members else range
losses = []
for _ in count_epochs(scheduler.last_epoch, 1 if options.save else 2):
    for batch in state.batches(loader) if options.members else loader:
        optimizer.zero_grad()
        wrapped(batch)["loss"].backward()
        optimizer.step()
    scheduler.step()
    losses.append(evaluate(wrapped))
    if options.save:
        torch.save({name: part.state_dict() for name, part in parts.items()}, path)
results = {"losses": losses}
dist.barrier()
state.close()
