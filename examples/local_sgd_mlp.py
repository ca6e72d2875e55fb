"""Trains a small network on the digits of scikit-learn by local SGD: a compressed message in --every steps.

    torchrun --standalone --nproc-per-node 2 examples/local_sgd_mlp.py --codec int8 --every 10

Each rank trains alone with an optimizer of its own, then all go on from the mean of what they have learned.
--diloco applies that mean as an "outer" optimizer step with momentum (Douillard et al. 2023).
"""

import argparse

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn

from dance.local_sgd import LocalSGD, diloco

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--codec", default="int8")
parser.add_argument("--every", type=int, default=10, help="steps between two outer ones")
parser.add_argument("--diloco", action="store_true", help="add Nesterov momentum to the outer step")
parser.add_argument("--steps", type=int, default=120)
options = parser.parse_args()

torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
world = dist.get_world_size()
torch.manual_seed(rank)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
outer = diloco if options.diloco else None
# This also copies the weights of rank 0 to all ranks.
local = LocalSGD(model, every=options.every, codec=options.codec, outer_optimizer=outer)

digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
labels = torch.tensor(digits.target)
order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
test = order[-300:]
train = order[:-300][rank::world]  # data that no other rank has
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
for step in range(options.steps):
    batch = train[torch.randint(len(train), (32,))]
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
    loss.backward()
    optimizer.step()
    has_averaged = local.step()  # every rank calls it in every step
    if has_averaged and rank == 0:
        print(f"step {step + 1:3d}  loss {loss.item():.4f}")
local.sync()  # averages what the ranks have learned since the last message

accuracy = (model(images[test]).argmax(1) == labels[test]).float().mean().item()
if rank == 0:
    sent = local.bytes_sent / 1e6
    raw = local.raw_bytes / 1e6 * options.every  # as if every step sent an uncompressed message
    print(f"accuracy {accuracy:.3f}  sent {sent:.2f} MB instead of {raw:.2f} MB ({raw / sent:.1f}x less)")
dist.destroy_process_group()
