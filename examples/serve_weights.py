"""Keeps a serving process equal to a training one, through a folder or a URL.

    python examples/serve_weights.py                          # starts both
    python examples/serve_weights.py train --at s3://bucket/run
    python examples/serve_weights.py serve --at s3://bucket/run

The server has the layout of an inference engine: bfloat16, two matrices fused into one, and a padded
vocabulary. It downloads in the background, and pauses only to write the changes into its own memory.
"""

import argparse
import itertools
import subprocess
import sys
import tempfile
import time

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name

from dance.patches import Follower, Publisher, digest

VOCABULARY, PADDED, WIDTH = 1000, 1024, 256


def train(place: str, steps: int) -> None:
    sizes = {"gate": (WIDTH, WIDTH), "up": (WIDTH, WIDTH), "embedding": (VOCABULARY, WIDTH)}
    model = torch.nn.ParameterDict({name: torch.randn(size) / 16 for name, size in sizes.items()})
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    publisher = Publisher(model, place, dtype=torch.bfloat16)
    for _ in range(steps):
        tokens = torch.randint(VOCABULARY, (64,))
        x = model["embedding"][tokens]
        logits = (F.silu(x @ model["gate"].T) * (x @ model["up"].T)) @ model["embedding"].T
        optimizer.zero_grad()
        F.cross_entropy(logits, (tokens + 1) % VOCABULARY).backward()
        optimizer.step()
        publisher.publish()
    print(f"the trainer ends with {digest(model.bfloat16().state_dict())}", flush=True)


def serve(place: str, steps: int) -> None:
    gate_up = torch.zeros(2 * WIDTH, WIDTH, dtype=torch.bfloat16)
    embedding = torch.zeros(PADDED, WIDTH, dtype=torch.bfloat16)
    views = {"gate": gate_up[:WIDTH], "up": gate_up[WIDTH:], "embedding": embedding[:VOCABULARY]}
    follower = Follower(views, place)
    follower.update(timeout=float("inf"))
    for request in itertools.count():
        gate, up = (embedding[request % VOCABULARY] @ gate_up.T).chunk(2)
        answer = int((embedding[:VOCABULARY] @ (F.silu(gate) * up)).argmax())
        if follower.version >= steps:
            break
        try:
            is_ready = follower.prefetch()
        except OSError as error:  # the store is out of reach; serving goes on
            print(error, file=sys.stderr)
            continue
        if is_ready:
            start = time.monotonic()
            follower.apply()
            pause = 1000 * (time.monotonic() - start)
            print(f"request {request}: token {answer}; version {follower.version} in {pause:.1f} ms")
    print(f"the server ends with {digest(views)}", flush=True)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("role", nargs="?", choices=["train", "serve"], help="without it, both run")
parser.add_argument("--at", help="a new folder or URL; a temporary folder by default")
parser.add_argument("--steps", type=int, default=30)
options = parser.parse_args()
if options.role and not options.at:
    parser.error("give both roles the same --at")
if options.role:
    {"train": train, "serve": serve}[options.role](options.at, options.steps)
else:
    with tempfile.TemporaryDirectory() as folder:
        place = options.at or folder
        with subprocess.Popen([sys.executable, __file__, "train", "--at", place, f"--steps={options.steps}"]):
            serve(place, options.steps)
