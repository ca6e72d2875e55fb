"""Small tasks of fine-tuning, and of training from scratch.

Where only a model's last block is trained, the inputs of that block are computed once.
"""

from __future__ import annotations

import copy
import gzip
import random
import sysconfig
from abc import ABC, abstractmethod
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
from torch.nn.functional import cross_entropy
from torch.overrides import TorchFunctionMode
from transformers import AutoModel, AutoModelForCausalLM, AutoTokenizer, LlamaConfig, LlamaForCausalLM

MOST_RANKS = 4
_ENCODER, _GPT = "sentence-transformers/all-MiniLM-L6-v2", "distilbert/distilgpt2"
_NOUNS = Path("/usr/share/wordnet/data.noun")
_FASHION = Path("/usr/share/datasets/fashion-mnist")


def _cached(path: Path, compute: Callable[[], Any]) -> Any:
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with torch.no_grad():
            torch.save(compute(), path.with_suffix(".part"))
        path.with_suffix(".part").replace(path)
    return torch.load(path, mmap=True)


def read_python_sources(num_characters: int = 8000) -> str:
    """Returns the beginnings of the modules of the standard library."""
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return "".join(path.read_text("utf8")[:num_characters] for path in paths)


def _read_glosses(count: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Returns tokens, masks and classes of ``count`` of WordNet's nouns."""
    if not _NOUNS.exists():
        raise SystemExit(f"{_NOUNS} is missing; install it with: apt-get install wordnet-base")
    nouns = [line for line in _NOUNS.read_text("utf8").splitlines() if line[0] != " "]
    nouns = random.Random(0).sample(nouns, count)
    cut = {"max_length": 14, "truncation": True, "padding": "max_length", "return_tensors": "pt"}
    text = AutoTokenizer.from_pretrained(_ENCODER)([line.split("| ")[1] for line in nouns], **cut)
    return text.input_ids, text.attention_mask, torch.tensor([int(line.split()[1]) - 3 for line in nouns])


class Top(torch.nn.Module):
    """The layers that a trainer gets; a batch consists of the numbers of its examples."""

    def __init__(self, task: Task, **layers: torch.nn.Module) -> None:
        super().__init__()
        self.task, self.layers = task, torch.nn.ModuleDict(layers)

    def forward(self, rows: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.task.loss(self.layers, rows)}


class Task(ABC):
    """A rank takes ``steps`` steps on batches of ``batch`` examples, and sees none twice."""

    steps: int
    batch: int
    training: torch.Tensor
    held_out: torch.Tensor

    @abstractmethod
    def model(self) -> Top:
        """Returns the pretrained layers, with new ones drawn from torch's generator."""

    @abstractmethod
    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        """Returns the mean loss of the examples ``rows``."""

    def make_optimizer(self, model: Top, rate: float) -> torch.optim.Optimizer | None:
        """Returns the optimizer; None leaves it to the Trainer."""
        return None

    def batches(self, seed: int) -> torch.Tensor:
        """Returns the examples by step and rank, for `MOST_RANKS` ranks."""
        order = torch.randperm(self.training.numel(), generator=torch.Generator().manual_seed(seed))
        return self.training.flatten()[order].view(self.steps, MOST_RANKS, self.batch)


class Classification(Task):
    """The last block of all-MiniLM-L6-v2 and a new head learn WordNet's 26 noun classes from glosses."""

    steps, batch = 200, 8

    def __init__(self, folder: Path) -> None:
        count = self.steps * MOST_RANKS * self.batch
        self.training, self.held_out = torch.arange(count + 1200).tensor_split([count])
        self._encoder = AutoModel.from_pretrained(_ENCODER).eval()
        self._block = self._encoder.encoder.layer.pop(-1)
        self._inputs, self._masks, self._classes = _cached(folder / "glosses.pt", self._features)

    def _features(self) -> tuple[torch.Tensor, ...]:
        tokens, masks, classes = _read_glosses(len(self.training) + len(self.held_out))
        parts = zip(tokens.split(100), masks.split(100), strict=True)
        inputs = torch.cat([self._encoder(ids, mask).last_hidden_state for ids, mask in parts])
        return inputs, masks.bool(), classes

    def model(self) -> Top:
        return Top(self, block=copy.deepcopy(self._block), head=torch.nn.Linear(384, 26))

    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        mask = self._masks[rows]
        tokens = layers["block"](self._inputs[rows], attention_mask=mask[:, None, None])
        pooled = (tokens * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        return cross_entropy(layers["head"](pooled), self._classes[rows])


class Texts(Task):
    """The last block of distilgpt2 learns Python's sources and its English manual, shuffled together.

    The softmax covers the 2,048 most frequent tokens; other targets do not count.
    """

    steps, batch = 120, 2

    def __init__(self, folder: Path) -> None:
        count = self.steps * MOST_RANKS * self.batch // 2
        self._rows = torch.arange(2 * (count + 64)).view(2, -1)  # by text
        self.training, self.held_out = self._rows[:, :count], self._rows[:, count:].flatten()
        model = AutoModelForCausalLM.from_pretrained(_GPT).eval().requires_grad_(False)
        self._body = body = model.transformer
        self._block, self._norm, body.ln_f = body.h.pop(-1), body.ln_f, torch.nn.Identity()
        self._inputs, self._targets, frequent = _cached(folder / "texts.pt", self._features)
        self._head = model.lm_head.weight[frequent]
        del self._body

    def _features(self) -> tuple[torch.Tensor, ...]:
        code = read_python_sources()
        english = "\n".join(dict.fromkeys(part for each in topics.values() for part in each.split("\n\n")))
        tokenizer, chosen = AutoTokenizer.from_pretrained(_GPT), []
        for text in (code, english):
            every = torch.tensor(tokenizer(" ".join(text.split()), verbose=False).input_ids).unfold(0, 33, 33)
            order = torch.randperm(len(every), generator=torch.Generator().manual_seed(0))
            chosen.append(every[order[: self._rows.shape[1]]])
        windows = torch.cat(chosen)
        frequent = windows.flatten().bincount().topk(2048).indices
        classes = torch.full((len(tokenizer),), -100).index_put((frequent,), torch.arange(len(frequent)))
        inputs = [self._body(some, use_cache=False).last_hidden_state for some in windows[:, :-1].split(32)]
        return torch.cat(inputs), classes[windows[:, 1:]], frequent

    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        logits = self._norm(layers["block"](self._inputs[rows])) @ self._head.T
        return cross_entropy(logits.flatten(0, 1), self._targets[rows].flatten())


class TwoTexts(Texts):
    """Even ranks see only Python, and odd ranks only English."""

    def model(self) -> Top:
        return Top(self, block=copy.deepcopy(self._block).requires_grad_(True))

    def batches(self, seed: int) -> torch.Tensor:
        chance = torch.Generator().manual_seed(seed)
        texts = [rows[torch.randperm(len(rows), generator=chance)] for rows in self.training]
        return torch.stack([rows.view(self.steps, -1, self.batch) for rows in texts], dim=2).flatten(1, 2)


class Lora(Texts):
    """Only LoRA adapters of rank 16 are trained, on the block's four matrices."""

    def model(self) -> Top:
        from peft import LoraConfig, inject_adapter_in_model

        config = LoraConfig(
            r=16, lora_alpha=16, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True
        )
        return Top(self, block=inject_adapter_in_model(config, copy.deepcopy(self._block)))


class FromScratch(Task):
    """All 246,000 weights of a Llama with two blocks learn the characters of Python's sources."""

    steps, batch = 300, 4
    characters_per_file = 8000
    width, inner_width = 96, 256
    _CONTEXT = 32

    def __init__(self, _folder: Path) -> None:
        count = self.steps * MOST_RANKS * self.batch
        self.training, self.held_out = torch.arange(count + 512).tensor_split([count])
        text = " ".join(read_python_sources(num_characters=self.characters_per_file).split())
        characters = torch.tensor(list(text.encode("ascii", errors="ignore")))
        windows = characters.unfold(0, self._CONTEXT + 1, self._CONTEXT + 1)
        order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))
        self._windows = windows[order]

    def model(self) -> Top:
        config = LlamaConfig(
            vocab_size=128,
            hidden_size=self.width,
            intermediate_size=self.inner_width,
            num_hidden_layers=2,
            num_attention_heads=4,
            use_cache=False,
        )
        return Top(self, llama=LlamaForCausalLM(config))

    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        windows = self._windows[rows]
        logits = layers["llama"](windows[:, :-1]).logits
        return cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())


class LargeBatch(FromScratch):
    """The same with eight times the batch, and so more text."""

    batch = 32
    characters_per_file = 100_000


class WideModel(LargeBatch):
    """A Llama of width 512, with 4.6 million weights, on 2,048 characters per step."""

    steps, batch = 150, 16
    width, inner_width = 512, 768


class LongRun(FromScratch):
    """The small Llama with five times the steps."""

    steps = 1500


class UnderMuon(FromScratch):
    """The small Llama with Muon for the matrices of the blocks."""

    def make_optimizer(self, model: Top, rate: float) -> torch.optim.Optimizer:
        blocks = model.layers["llama"].model.layers
        matrices = dict.fromkeys(param for param in blocks.parameters() if param.ndim == 2)
        other_params = [param for param in model.parameters() if param not in matrices]
        muon = torch.optim.Muon(list(matrices), rate, weight_decay=0.0, adjust_lr_fn="match_rms_adamw")
        return _JointOptimizer(muon, torch.optim.AdamW(other_params, rate, weight_decay=0.0))


class _JointOptimizer(torch.optim.Optimizer):
    """Presents several optimizers as the one that a Trainer takes."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        super().__init__([group for optimizer in optimizers for group in optimizer.param_groups], {})
        self._optimizers = optimizers

    def step(self, closure: None = None) -> None:
        for optimizer, group in zip(self._optimizers, self.param_groups, strict=True):
            optimizer.param_groups[0]["lr"] = group["lr"]
            with _Float32Products():
                optimizer.step()


class _Float32Products(TorchFunctionMode):
    """Computes Muon's bfloat16 products in float32 and rounds them. Some CPUs are then 30 times faster."""

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if func.__name__ in ("addmm", "matmul", "__matmul__"):
            return func(*(matrix.float() for matrix in args), **(kwargs or {})).to(args[0].dtype)
        return func(*args, **(kwargs or {}))


class Cnn(Task):
    """Four convolutions learn Fashion-MNIST under SGD with a momentum of 0.9."""

    steps, batch = 300, 8

    def __init__(self, _folder: Path) -> None:
        count = self.steps * MOST_RANKS * self.batch
        self.training, self.held_out = torch.arange(count + 3200).tensor_split([count])
        self._images = self._read("images-idx3", header_nbytes=16).view(-1, 1, 28, 28)
        self._classes = self._read("labels-idx1", header_nbytes=8).long()

    def _read(self, name: str, *, header_nbytes: int) -> torch.Tensor:
        path = _FASHION / f"train-{name}-ubyte.gz"
        if not path.exists():
            raise SystemExit(f"{path} is missing; install it with: apt-get install dataset-fashion-mnist")
        return torch.frombuffer(bytearray(gzip.decompress(path.read_bytes())), dtype=torch.uint8)[
            header_nbytes:
        ]

    def model(self) -> Top:
        network = torch.nn.Sequential()
        for inputs, outputs in pairwise((1, 32, 64, 96, 128)):
            network.append(torch.nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False))
            network.extend([torch.nn.GroupNorm(4, outputs), torch.nn.ReLU()])
        network.extend([torch.nn.Flatten(), torch.nn.Linear(512, 10)])
        return Top(self, network=network)

    def make_optimizer(self, model: Top, rate: float) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), rate, momentum=0.9)

    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        return cross_entropy(layers["network"](self._images[rows] / 128 - 0.5), self._classes[rows])


class WholeModel(Task):
    """All 23 million weights of all-MiniLM-L6-v2, half of them embeddings, learn WordNet's noun classes."""

    steps, batch = 60, 8

    def __init__(self, _folder: Path) -> None:
        count = self.steps * MOST_RANKS * self.batch
        self.training, self.held_out = torch.arange(count + 800).tensor_split([count])
        self._tokens, self._masks, self._classes = _read_glosses(count + len(self.held_out))
        self._encoder = AutoModel.from_pretrained(_ENCODER)
        self._encoder.pooler = None

    def model(self) -> Top:
        return Top(self, encoder=copy.deepcopy(self._encoder), head=torch.nn.Linear(384, 26))

    def loss(self, layers: torch.nn.ModuleDict, rows: torch.Tensor) -> torch.Tensor:
        mask = self._masks[rows]
        tokens = layers["encoder"](self._tokens[rows], mask).last_hidden_state
        pooled = (tokens * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        return cross_entropy(layers["head"](pooled), self._classes[rows])


TASKS: dict[str, Callable[[Path], Task]] = {
    "classification": Classification,
    "two texts": TwoTexts,
    "LoRA": Lora,
    "from scratch": FromScratch,
    "CNN": Cnn,
    "Muon": UnderMuon,
    "large batch": LargeBatch,
    "long run": LongRun,
    "whole model": WholeModel,
    "wide model": WideModel,
}
