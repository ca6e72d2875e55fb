"""DINOv2, the network whose features score generators. It takes no part in any training.

transformers is optional, and is imported where it is needed.
"""

from __future__ import annotations

import math
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import cast

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.errors import UnavailableError, remedy
from dance.gan.common.pretrained import DINOV2, WEIGHTS, locate, normalize_for_imagenet
from dance.gan.scores.scorer import Features

_FILES = ("config.json", WEIGHTS)
BATCH_SIZE = 25
# Sides in pixels. Images up to MNIST's size get 4 x 4 patches, and others from 5 x 5 to 8 x 8.
_PATCH_SIDE = 14
_MNIST_SIDE = 28
_MNIST_PATCHES = 4
_MIN_PATCHES = 5
_MAX_PATCHES = 8


def check_judge(network: str | Path = DINOV2) -> Path:
    """Returns the folder of the network, downloaded if need be. Raises UnavailableError with the remedy."""
    if find_spec("transformers") is None:
        raise UnavailableError(remedy("evaluating with DINOv2", ImportError(name="transformers")))
    return locate(network, _FILES)


class Dinov2(Features):
    """The network on ``device``, which is found and loaded when it is first needed.

    It sees images at ``side`` pixels, by default those of `choose_side`. The features of each image have a
    mean square of 1, so scores compare across sites.
    """

    def __init__(
        self, device: torch.device | str, name: str | Path = DINOV2, side: int | None = None
    ) -> None:
        if side is not None and (side < _PATCH_SIDE or side % _PATCH_SIDE):
            raise ValueError(
                f"side: expected a multiple of {_PATCH_SIDE} pixels, such as 70 or 224, got {side}"
            )
        self.name = name
        self.side = side
        self._device = torch.device(device)

    @cached_property
    def _network(self) -> nn.Module:
        with torch.random.fork_rng(devices=[]), torch.inference_mode(False):
            return load_dinov2(check_judge(self.name)).to(self._device)

    def extract(self, images: Tensor) -> Tensor:
        if images.dim() != 4 or images.shape[1] not in (1, 3):
            raise ValueError(
                f"DINOv2 takes images (n, 1 or 3, height, width), got {tuple(images.shape)}; pass "
                "gan.evaluate a function or a network as `features`"
            )
        side = self.side or choose_side(max(images.shape[2:]))
        features = []
        with torch.autocast(self._device.type, enabled=False):
            for batch in torch.split(images, BATCH_SIZE):
                pixels = F.interpolate(round_to_8_bits(batch), (side, side), mode="bilinear", antialias=True)
                output = self._network(pixel_values=normalize_for_imagenet(pixels).to(self._device))
                features.append(output.pooler_output.cpu())
        return F.normalize(torch.cat(features), dim=1) * math.sqrt(features[0].shape[1])


def load_dinov2(folder: Path) -> nn.Module:
    """Returns the `Dinov2Model`. Raises UnavailableError if its files are damaged."""
    from transformers import Dinov2Model
    from transformers.utils import logging

    had_progress_bar = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        network, loading_info = Dinov2Model.from_pretrained(
            folder, dtype=torch.float32, local_files_only=True, use_safetensors=True, output_loading_info=True
        )
        if loading_info["missing_keys"]:  # transformers would leave them random
            raise ValueError(f"{len(loading_info['missing_keys'])} of its weights are missing")
    except Exception as error:  # transformers raises whatever a damaged file makes its readers raise
        cause, _, _ = str(error).strip().partition("\n")
        # A folder in Hugging Face's cache holds only links, and a download reuses their targets.
        files = " and ".join(str((folder / name).resolve()) for name in _FILES)
        raise UnavailableError(
            f"{folder} is damaged or no DINOv2 ({cause}); delete {files} and get {DINOV2} again"
        ) from error
    finally:
        if had_progress_bar:
            logging.enable_progress_bar()
    return cast(nn.Module, network).eval()


def choose_side(image_side: int) -> int:
    """Returns the side at which DINOv2 sees images by default: theirs, in a bounded number of patches."""
    if image_side <= _MNIST_SIDE:
        return _MNIST_PATCHES * _PATCH_SIDE
    patches = math.ceil(image_side / _PATCH_SIDE)
    return min(max(_MIN_PATCHES, patches), _MAX_PATCHES) * _PATCH_SIDE


def round_to_8_bits(images: Tensor) -> Tensor:
    """Returns images in [-1, 1] as they would be after saving and loading them, on the CPU."""
    images = images.detach().to("cpu", torch.float64)
    levels = ((images + 1) * 127.5).round().clamp(0, 255)
    return levels.float().contiguous() / 127.5 - 1
