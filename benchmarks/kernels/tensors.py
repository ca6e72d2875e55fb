"""Real tensors that people send: gradients, activations and embeddings of pretrained models.

    apt-get install dataset-fashion-mnist
    python -m benchmarks.kernels.tensors    downloads three models of 700 MB, and writes build/tensors/*.npy

`dance bench` and `dance codecs` take those files with --data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
from torch.nn.functional import interpolate

from benchmarks.ddp.tasks import read_clothes

FOLDER = Path(__file__).parents[2] / "build" / "tensors"
PIECE_NUMEL = 1 << 17  # as hivemind cuts its messages
_MOST_PIECES = 16
_TEXT_SHAPE = (8, 128)
_NUM_IMAGES = 16

Named = Iterator[tuple[str, torch.Tensor]]


def _join_gradients(module: torch.nn.Module) -> torch.Tensor:
    return torch.cat([param.grad.flatten() for param in module.parameters() if param.grad is not None])


def _run_language_model(name: str, blocks: str) -> Named:
    """One backward pass on Python's manual."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    text = " ".join(topics["specialnames"].split())
    cut = {"max_length": _TEXT_SHAPE[0] * _TEXT_SHAPE[1], "truncation": True, "return_tensors": "pt"}
    tokens = AutoTokenizer.from_pretrained(name)(text, **cut).input_ids.view(_TEXT_SHAPE)
    output = model(tokens, labels=tokens, output_hidden_states=True)
    output.loss.backward()
    yield "gradients", _join_gradients(model.get_submodule(blocks))
    yield "activations", output.hidden_states[len(output.hidden_states) // 2]
    yield "embeddings", model.get_input_embeddings().weight
    yield "gradients of embeddings", _join_gradients(model.get_input_embeddings())


def _run_resnet() -> Named:
    """The first step of fine-tuning on Fashion-MNIST."""
    from transformers import ResNetForImageClassification

    model = ResNetForImageClassification.from_pretrained("microsoft/resnet-50").train()
    rows = read_clothes()[:_NUM_IMAGES]
    images = interpolate(rows[:, 1:].unflatten(1, (1, 28, 28)) / 128 - 1, size=96, mode="bilinear")
    output = model(images.expand(-1, 3, -1, -1), labels=rows[:, 0].long(), output_hidden_states=True)
    output.loss.backward()
    yield "gradients", _join_gradients(model)
    yield "activations", output.hidden_states[2]


def _draw_normal() -> Named:
    yield "values", torch.randn(_MOST_PIECES * PIECE_NUMEL, generator=torch.Generator().manual_seed(0))


SOURCES: dict[str, Callable[[], Named]] = {
    "Gaussian": _draw_normal,
    "ResNet-50": _run_resnet,
    "DistilGPT2": partial(_run_language_model, "distilbert/distilgpt2", "transformer.h"),
    "SmolLM2": partial(_run_language_model, "HuggingFaceTB/SmolLM2-135M-Instruct", "model.layers"),
}


def _take_pieces(tensor: torch.Tensor) -> torch.Tensor:
    """Returns at most 16 pieces, evenly spaced, as rows."""
    pieces = tensor.detach().flatten().unfold(0, PIECE_NUMEL, PIECE_NUMEL)
    return pieces[torch.linspace(0, len(pieces) - 1, min(len(pieces), _MOST_PIECES)).long()]


def make_files() -> dict[str, Path]:
    """Returns the file of each tensor by its title. A source that has no file yet is run first."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    paths = []
    for source, run in SOURCES.items():
        if not any(FOLDER.glob(f"{source}_*.npy")):
            for kind, tensor in dict(run()).items():
                np.save(FOLDER / f"{source}_{kind.replace(' ', '_')}.npy", _take_pieces(tensor).numpy())
        paths += sorted(FOLDER.glob(f"{source}_*.npy"))
    return {path.stem.replace("_", " "): path for path in paths}


if __name__ == "__main__":
    print(*make_files().values(), sep="\n")
