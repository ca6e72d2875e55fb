"""A transformer and a CNN that learn from real data in seconds, for the races of the codecs under DDP."""

from __future__ import annotations

import gzip
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy, gelu, relu, scaled_dot_product_attention

_VOCABULARY = 2048
_CONTEXT = 16
_WIDTH = 64
_HEADS = 4


def _require(path: str, package: str) -> Path:
    if not Path(path).exists():
        raise SystemExit(f"{path} is missing; install it with: apt-get install {package}")
    return Path(path)


@cache
def read_glosses() -> torch.Tensor:
    """Returns windows of the words in WordNet's definitions of nouns. Rare words are 0."""
    text = _require("/usr/share/wordnet/data.noun", "wordnet-base").read_text("utf8")
    glosses = re.findall(r"\|.*", text)[::4]
    words = re.findall(r"\w+|\S", " ".join(glosses).lower())
    frequent = Counter(words).most_common(_VOCABULARY - 1)
    tokens = {word: token for token, (word, _) in enumerate(frequent, start=1)}
    return torch.tensor([tokens.get(word, 0) for word in words]).unfold(0, _CONTEXT + 1, _CONTEXT + 1)


@cache
def read_clothes() -> torch.Tensor:
    """Returns Fashion-MNIST as rows of a class and 784 pixels."""
    folder = _require("/usr/share/datasets/fashion-mnist", "dataset-fashion-mnist")
    classes = gzip.decompress((folder / "train-labels-idx1-ubyte.gz").read_bytes())
    pixels = gzip.decompress((folder / "train-images-idx3-ubyte.gz").read_bytes())
    columns = np.frombuffer(classes, np.uint8, offset=8), np.frombuffer(pixels, np.uint8, offset=16)
    return torch.from_numpy(np.column_stack([columns[0], columns[1].reshape(-1, 784)]))


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(_WIDTH)
        self.attend = nn.Linear(_WIDTH, 3 * _WIDTH, bias=False)
        self.mix = nn.Linear(_WIDTH, _WIDTH, bias=False)
        self.mlp_norm = nn.LayerNorm(_WIDTH)
        self.widen = nn.Linear(_WIDTH, 4 * _WIDTH, bias=False)
        self.narrow = nn.Linear(4 * _WIDTH, _WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        heads = self.attend(self.attention_norm(x)).unflatten(2, (3, _HEADS, -1))
        query, key, value = heads.permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.mix(attended.transpose(1, 2).flatten(2))
        return x + self.narrow(gelu(self.widen(self.mlp_norm(x))))


class Gpt(nn.Module):
    """Two blocks of GPT-2's design, with tied embeddings; returns its loss on the next words."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Parameter(0.05 * torch.randn(_VOCABULARY, _WIDTH))
        self.positions = nn.Parameter(0.05 * torch.randn(_CONTEXT, _WIDTH))
        self.blocks = nn.Sequential(Block(), Block(), nn.LayerNorm(_WIDTH))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        x = self.blocks(nn.functional.embedding(rows[:, :-1], self.words) + self.positions)
        return cross_entropy(x.flatten(0, 1) @ self.words.T, rows[:, 1:].flatten())


def _convolve(inputs: int, outputs: int, *, size: int = 3, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, size, stride, padding=(size - 1) // 2, bias=False)
    return nn.Sequential(convolution, nn.GroupNorm(4, outputs))


class ResNet(nn.Module):
    """Three convolutions and a residual block; returns its loss on the classes."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            _convolve(1, 24, size=5, stride=3),
            nn.ReLU(),
            _convolve(24, 48, size=4, stride=2),
            nn.ReLU(),
            _convolve(48, 96, size=4, stride=2),
            nn.ReLU(),
        )
        self.block = _convolve(96, 96)
        self.head = nn.Linear(96 * 2 * 2, 10)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        x = self.stem(rows[:, 1:].unflatten(1, (1, 28, 28)) / 128 - 0.5)
        x = relu(x + self.block(x))
        return cross_entropy(self.head(x.flatten(1)), rows[:, 0].long())


@dataclass(frozen=True, kw_only=True)
class Task:
    """Each rank takes ``steps`` batches of ``batch`` rows. ``rate`` is the best learning rate of float32."""

    make_model: Callable[[], nn.Module]
    make_optimizer: Callable[..., torch.optim.Optimizer]
    read_rows: Callable[[], torch.Tensor]
    num_held_out: int
    steps: int
    batch: int
    rate: float


TASKS = {
    "transformer": Task(
        make_model=Gpt,
        make_optimizer=partial(torch.optim.AdamW, betas=(0.9, 0.95), fused=True),
        read_rows=read_glosses,
        num_held_out=512,
        steps=200,
        batch=8,
        rate=0.003,
    ),
    "CNN": Task(
        make_model=ResNet,
        make_optimizer=partial(torch.optim.SGD, momentum=0.9, fused=True),
        read_rows=read_clothes,
        num_held_out=2048,
        steps=200,
        batch=32,
        rate=0.01,
    ),
}
