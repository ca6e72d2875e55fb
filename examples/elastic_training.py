"""Trains a small network on the digits of scikit-learn, and goes on when ranks are killed.

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1     # otherwise ranks look for each other where they were
    torchrun --standalone --max-restarts 9 --nproc-per-node 2 examples/elastic_training.py

Kill one of its processes: all begin again where they last saved, and end with the same model.

On several machines, training goes on with those that are left. Run torchrun's store on a lasting server:

    export RES_OPTIONS="timeout:1 attempts:1"       # avoids a stall of 10 s where reverse DNS does not answer
    python -c "import time; from torch.distributed import TCPStore; \\
      store = TCPStore('0.0.0.0', 29400, is_master=True, wait_for_workers=False); time.sleep(1e9)"

Run this on each machine, after the first export above, both to begin and to join again. A machine counts as
lost after 3 s of silence. One that is cut off blocks the others until the timeout of init_process_group.

    torchrun --nnodes 1:4 --nproc-per-node 1 --max-restarts 99 \\
      --rdzv-backend c10d --rdzv-endpoint SERVER:29400 --rdzv-id my-run \\
      --rdzv-conf is_host=0,keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=1 \\
      examples/elastic_training.py
"""

import argparse
import hashlib

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import dance

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--codec", default="int4")
parser.add_argument("--folder", default="runs/elastic", help="where to save; one that machines share is best")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--every", type=int, default=20, help="steps between two checkpoints")
options = parser.parse_args()

torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
world = dist.get_world_size()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
ddp = DistributedDataParallel(model)
optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)
# Compresses DDP's gradients. The result keeps what compression has lost so far, so it is saved too.
compression = dance.ddp.attach(ddp, options.codec)

digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
labels = torch.tensor(digits.target)
checkpoints = dance.elastic.Checkpoints(
    options.folder, model=model, optimizer=optimizer, compression=compression
)
# Loads the newest checkpoint and returns its step, or 0 if there is none.
first_step = checkpoints.resume()
if rank == 0:
    print(f"{world} ranks begin after step {first_step}", flush=True)
for step in range(first_step, options.steps):
    generator = torch.Generator().manual_seed(step * world + rank)  # the same data after a restart
    batch = torch.randint(len(labels), (64 // world,), generator=generator)
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(ddp(images[batch]), labels[batch])
    loss.backward()
    optimizer.step()
    if (step + 1) % options.every == 0:
        checkpoints.save(step + 1)
if rank == 0:
    accuracy = (model(images).argmax(1) == labels).float().mean().item()
    weights = b"".join(param.detach().numpy().tobytes() for param in model.parameters())
    print(f"accuracy {accuracy:.3f}  model {hashlib.sha256(weights).hexdigest()[:16]}")
dist.destroy_process_group()
