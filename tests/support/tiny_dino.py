"""A DINOv2 of one narrow layer with random weights, in the files that transformers writes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch


def write(folder: Path) -> Any:
    """Writes folder/dinov2-small, for DANCE_PRETRAINED=folder, and returns the network."""
    from transformers import Dinov2Config, Dinov2Model

    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 56}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        network = Dinov2Model(Dinov2Config(**sizes, initializer_range=0.2)).eval()
    network.save_pretrained(folder / "dinov2-small")
    return network
