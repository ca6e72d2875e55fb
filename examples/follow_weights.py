"""Fine-tunes distilgpt2 at rank 0, and keeps a bfloat16 model at rank 1 equal to it after every step.

    torchrun --standalone --nproc-per-node 2 examples/follow_weights.py

It needs the extra [transformers], and downloads the model (350 MB) from huggingface.co.
"""

import argparse
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM, AutoTokenizer

from dance.patches import Follower, Publisher, digest

NAME = "distilbert/distilgpt2"
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=10)
parser.add_argument("--lr", type=float, default=3e-6)
options = parser.parse_args()
dist.init_process_group("gloo")
model = AutoModelForCausalLM.from_pretrained(NAME)

if dist.get_rank() == 0:
    tokens = AutoTokenizer.from_pretrained(NAME)("\n".join(topics.values()), verbose=False).input_ids
    rows = torch.tensor(tokens).unfold(0, 96, 96)
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr)
    publisher = Publisher(model, dist.group.WORLD, dtype=torch.bfloat16)
    publisher.publish()  # sends no weights: rank 1 has loaded the same checkpoint
    for step in range(options.steps):
        batch = rows[None, step % len(rows)]
        loss = model(batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        start = time.monotonic()
        bytes_before = publisher.bytes_sent
        version = publisher.publish()  # sends what has changed since the last version
        seconds = time.monotonic() - start
        sent = publisher.bytes_sent - bytes_before
        print(f"version {version}: {sent / 1e6:.2f} MB in {seconds:.2f} s")
else:
    follower = Follower(model.bfloat16(), dist.group.WORLD)
    for _ in range(1 + options.steps):
        follower.update()  # waits for the next version and loads it; generate or evaluate after this

print(f"rank {dist.get_rank()} ends with {digest(model.bfloat16().state_dict())}")
dist.destroy_process_group()
