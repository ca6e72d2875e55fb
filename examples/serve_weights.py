"""Keeps a serving process equal to a training one. Start each in its own terminal, in any order.

    python examples/serve_weights.py serve runs/weights    # a new folder, or a URL like s3://bucket/run
    python examples/serve_weights.py train runs/weights

The server has the layout of an inference engine: bfloat16, two matrices fused into one, and a padded
vocabulary. It downloads in the background, and pauses only to write the changes into its own memory.
"""

import argparse
import contextlib

import torch
from torch.nn.functional import cross_entropy, silu

from dance.patches import Follower, Publisher, digest

VOCABULARY = 1000
PADDED_VOCABULARY = 1024
WIDTH = 256
STEPS = 30


def train(location: str) -> None:
    sizes = {"gate": (WIDTH, WIDTH), "up": (WIDTH, WIDTH), "embedding": (VOCABULARY, WIDTH)}
    model = torch.nn.ParameterDict({name: torch.randn(size) / 16 for name, size in sizes.items()})
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    publisher = Publisher(model, location, dtype=torch.bfloat16)
    for tokens in torch.randint(VOCABULARY, (STEPS, 64)):
        x = model["embedding"][tokens]
        hidden = silu(x @ model["gate"].T) * (x @ model["up"].T)
        logits = hidden @ model["embedding"].T
        optimizer.zero_grad()
        loss = cross_entropy(logits, (tokens + 1) % VOCABULARY)
        loss.backward()
        optimizer.step()
        publisher.publish()  # writes the next version of the weights to the location
    print(f"the trainer ends with {digest(model.bfloat16().state_dict())}")


def serve(location: str) -> None:
    gate_up = torch.zeros(2 * WIDTH, WIDTH, dtype=torch.bfloat16)
    embedding = torch.zeros(PADDED_VOCABULARY, WIDTH, dtype=torch.bfloat16)
    views = {"gate": gate_up[:WIDTH], "up": gate_up[WIDTH:], "embedding": embedding[:VOCABULARY]}
    follower = Follower(views, location)
    follower.update(timeout=float("inf"))  # waits for a first version, and writes it into the views
    while follower.version < STEPS:
        gate, up = (embedding[7] @ gate_up.T).chunk(2)  # answers a request
        logits = embedding[:VOCABULARY] @ (silu(gate) * up)
        answer = int(logits.argmax())
        with contextlib.suppress(OSError):  # serving goes on while the store is out of reach
            # `prefetch` returns at once, with True if a new version has arrived for `apply` to write.
            if follower.prefetch():
                print(f"version {follower.version} answered with token {answer}")
                follower.apply()
    print(f"the server ends with {digest(views)}")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("role", choices=["train", "serve"])
parser.add_argument("location", help="a new folder or URL, the same for both roles")
options = parser.parse_args()
if options.role == "train":
    train(options.location)
else:
    serve(options.location)
