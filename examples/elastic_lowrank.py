"""Trains a small network on the digits of scikit-learn with low-rank gradients, while nodes come and go.

    torchrun --standalone --nproc-per-node 2 examples/elastic_lowrank.py

torchrun ends all nodes with the first that fails. To see the others go on, start each by itself, here node 0
of three, kill one, and start it again with the same command:

    export WORLD_SIZE=3 MASTER_ADDR=127.0.0.1 MASTER_PORT=29500
    RANK=0 python examples/elastic_lowrank.py --steps 20000
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn

import dance.synchronous
from dance.distributed.members import Members

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--steps", type=int, default=100)
options = parser.parse_args()

torch.set_num_threads(1)
members = Members.from_env()  # in place of init_process_group
torch.manual_seed(members.node)  # this node's RANK, which stays the same when others leave
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.steps)
run = dance.synchronous.attach(model, optimizer, members=members)
run.register(scheduler=scheduler)  # a node that joins copies it

digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
labels = torch.tensor(digits.target)
train, test = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0)).tensor_split([-300])
for step in run.steps(options.steps):  # the step of the run, also at a node that has returned
    seed = torch.Generator().manual_seed(1000 * step + members.node)
    batch = train[torch.randint(len(train), (32,), generator=seed)]
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # it sees the mean over the nodes
    optimizer.step()
    scheduler.step()

accuracy = (model(images[test]).argmax(1) == labels[test]).float().mean().item()
print(f"steps by node: {run.stats()['steps_by_node']}")
print(f"accuracy {accuracy:.3f}")
run.close()
