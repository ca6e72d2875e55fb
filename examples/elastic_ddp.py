"""An ordinary DDP script that survives lost machines. The six lines that differ from DDP's have a number.

    torchrun --standalone --nproc-per-node 2 examples/elastic_ddp.py

On two machines, run this with N=0 and N=1. Kill the second, and start it again with the same command:

    torchrun --nnodes 2 --node-rank N --master-addr FIRST examples/elastic_ddp.py --epochs 500
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

import dance

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--checkpoint", type=Path, default=Path("digits.pt"))
options = parser.parse_args()

members = dance.Members.per_machine()  # 1: in place of init_process_group
torch.manual_seed(dist.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)))
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs)
run = dance.attach(model, optimizer, members=members)  # 2
run.register(scheduler=scheduler)  # 3: a machine that returns copies it

digits = load_digits()
examples = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
training, held_out = random_split(examples, [1497, 300], torch.Generator().manual_seed(0))
loader = DataLoader(training, 32, sampler=DistributedSampler(training))
held_out_loader = DataLoader(held_out, 32, sampler=DistributedSampler(held_out, shuffle=False))

parts = {"model": model.module, "optimizer": optimizer, "scheduler": scheduler, "run": run}  # 4: save the run
if options.checkpoint.exists():
    for name, state in torch.load(options.checkpoint).items():
        parts[name].load_state_dict(state)

for epoch in run.epochs(options.epochs):  # 5: the run's epochs, also after a resume or a return
    loader.sampler.set_epoch(epoch)
    for _, (images, labels) in run.enumerate(loader):  # 6: a machine that returns skips to the others' batch
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    scheduler.step()

    counts = torch.zeros(2)
    with torch.no_grad():
        for images, labels in held_out_loader:
            counts += torch.tensor([(model(images).argmax(1) == labels).sum(), len(labels)])
    dist.all_reduce(counts)
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: nodes {run.nodes}, accuracy {counts[0] / counts[1]:.3f}")
        partial = options.checkpoint.with_suffix(".partial")
        torch.save({name: part.state_dict() for name, part in parts.items()}, partial)
        partial.replace(options.checkpoint)
dist.destroy_process_group()
