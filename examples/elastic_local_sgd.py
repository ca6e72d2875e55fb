"""Trains a small network on the digits of scikit-learn by local SGD, while nodes are lost and come back.

    torchrun --standalone --nproc-per-node 2 examples/elastic_local_sgd.py

torchrun ends all nodes with the first that fails. To see the others go on, start each by itself, here node 0
of four, kill one, and start it again with the same command:

    export WORLD_SIZE=4 MASTER_ADDR=127.0.0.1 MASTER_PORT=29500
    RANK=0 python examples/elastic_local_sgd.py --rounds 2000
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn

from dance.distributed.members import Members
from dance.local_sgd import LocalSGD

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--codec", default="int8")
parser.add_argument("--every", type=int, default=10, help="steps between two messages")
parser.add_argument("--rounds", type=int, default=12)
options = parser.parse_args()

torch.set_num_threads(1)
members = Members.from_env()  # in place of init_process_group
torch.manual_seed(members.node)  # this node's RANK, which stays the same when others leave
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
local = LocalSGD(model, every=options.every, codec=options.codec, members=members)

digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
labels = torch.tensor(digits.target)
order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
test = order[-300:]
train = order[:-300][members.node :: 4]  # data that no other node has
optimizer = torch.optim.AdamW(model.parameters())
live_nodes = None
total_steps = options.rounds * options.every
while local.steps < total_steps:  # the step of the run, also at a node that has returned
    optimizer.param_groups[0]["lr"] = 2e-3 * (1 - local.steps / total_steps)
    batch = train[torch.randint(len(train), (32,))]
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
    loss.backward()
    optimizer.step()
    has_averaged = local.step()
    if has_averaged and local.nodes != live_nodes:
        live_nodes = local.nodes
        print(f"round {local.round}: nodes {live_nodes} train", flush=True)
accuracy = (model(images[test]).argmax(1) == labels[test]).float().mean().item()
print(f"accuracy {accuracy:.3f}")
local.close()
