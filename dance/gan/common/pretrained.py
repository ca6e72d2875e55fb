"""Pretrained networks: their files, from huggingface.co or from a folder, and a frozen ResNet-18.

huggingface_hub and safetensors are optional, and are imported where they are needed.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.base.moved import offer_moved_classes
from dance.base.transcript import say
from dance.distributed.devices.streams import upload
from dance.errors import UnavailableError, remedy

RESNET18 = "timm/resnet18.a1_in1k"
DINOV2 = "facebook/dinov2-small"
WEIGHTS = "model.safetensors"
# This environment variable names a folder that has a subfolder for each network, such as `dinov2-small`.
_FOLDER_VARIABLE = "DANCE_PRETRAINED"
# Commits, so that all sites hold the same weights whenever they have downloaded them.
REVISIONS = {
    RESNET18: "491b427b45c94c7fb0e78b5474cc919aff584bbf",
    DINOV2: "ed25f3a31f01632728cabb09d1542f84ab7b0056",
}
DIGESTS = {  # the SHA-256 of their weights
    RESNET18: "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    DINOV2: "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
}
_IMAGENET_MEAN = (0.485, 0.456, 0.406)
_IMAGENET_STD = (0.229, 0.224, 0.225)
_BATCH_NORM_EPS = 1e-5


def locate(source: str | Path, files: Sequence[str] = (WEIGHTS,)) -> Path:
    """Returns the folder that holds a network's files; downloads them if this machine lacks them.

    It looks at `source` as a folder, into $DANCE_PRETRAINED, and into Hugging Face's cache, all without using
    the network. A download is announced on standard error, and processes of one machine share it.

    Args:
        source: A name on huggingface.co, or a folder.
        files: The files that are needed.

    Raises:
        UnavailableError: A folder lacks a file, or the download failed.

    Example::

        weights = locate("timm/resnet18.a1_in1k") / "model.safetensors"
    """
    name = str(source)
    folder = Path(source).expanduser()
    if not folder.is_dir() and os.environ.get(_FOLDER_VARIABLE):
        folder = Path(os.environ[_FOLDER_VARIABLE]).expanduser() / folder.name
    if folder.is_dir():
        missing_files = [file for file in files if not (folder / file).is_file()]
        if missing_files:
            raise UnavailableError(
                f"{folder} lacks {' and '.join(missing_files)}; copy the network's files there"
            )
        return folder
    if isinstance(source, Path) or name.count("/") != 1 or name.startswith((".", "/", "~")):
        raise UnavailableError(f"{name} is neither a folder nor a name on huggingface.co, such as {DINOV2}")
    try:
        paths = [_fetch_file(name, file) for file in files]
    except Exception as error:  # the hub's client raises exceptions of several libraries
        cause = remedy("it", error) if isinstance(error, ImportError) else None
        if cause is None:
            cause = _describe_root_cause(error)
        revision = f" --revision {REVISIONS[name]}" if name in REVISIONS else ""
        command = f"hf download {name} {' '.join(files)}{revision} --local-dir networks/{folder.name}"
        raise UnavailableError(
            f"{name} is not on this machine, and the download failed ({cause}). Check the name and the "
            f"connection, or run `{command}` on another machine, copy `networks` here, and set "
            f"{_FOLDER_VARIABLE} to its path"
        ) from error
    return paths[0].parent


def _fetch_file(name: str, file: str) -> Path:
    """Returns the path of a file in Hugging Face's cache, after a download if it is not there."""
    from huggingface_hub import constants, hf_hub_download, try_to_load_from_cache

    path = try_to_load_from_cache(name, file, revision=REVISIONS.get(name))
    if isinstance(path, str):
        return Path(path)
    if constants.HF_HUB_OFFLINE:
        raise ConnectionError("HF_HUB_OFFLINE is set")
    root = os.environ.get(_FOLDER_VARIABLE) or f"${_FOLDER_VARIABLE}"  # Its value shows a typing error.
    say(
        f"downloading {file} of the pretrained network {name} from huggingface.co into "
        f"{constants.HF_HUB_CACHE}, once; HF_HUB_OFFLINE=1 forbids this. If it stalls, copy the network from "
        f"another machine into the folder {root}/{Path(name).name}",
        to_stderr=True,
    )
    return Path(hf_hub_download(name, file, revision=REVISIONS.get(name)))


def _describe_root_cause(error: BaseException) -> str:
    """Returns the first line of the root cause of an error."""
    while error.__cause__ is not None:
        error = error.__cause__
    first_line, _, _ = str(error).strip().partition("\n")
    return first_line or type(error).__name__


def normalize_for_imagenet(images: Tensor) -> Tensor:
    """Returns grey or colour images (n, c, h, w) in [-1, 1] as networks trained on ImageNet expect them."""
    if images.dim() != 4 or images.shape[1] not in (1, 3):
        raise ValueError(f"expected images (n, 1 or 3, height, width), got {tuple(images.shape)}")
    moments = torch.tensor((_IMAGENET_MEAN, _IMAGENET_STD), dtype=images.dtype, device="cpu")
    mean, std = upload(moments, images.device)[:, :, None, None]
    # This is ((images + 1) / 2 - mean) / std. Broadcasting gives grey images three channels.
    return torch.div(images + (1 - 2 * mean), 2 * std)


def cut_into_squares(images: Tensor) -> Tensor:
    """Returns the input of ResNet's convolution "unshuffled", with a channel for each of 2 x 2 pixels.

    A backward pass to three channels would be slow.
    """
    squares = F.pixel_unshuffle(F.pad(normalize_for_imagenet(images), (4, 2, 4, 2)), 2)
    return squares.contiguous(memory_format=torch.channels_last)


class Convolution(NamedTuple):
    weight: Tensor
    bias: Tensor


def _fold_batch_norm(weights: dict[str, Tensor], conv_name: str, norm_name: str) -> Convolution:
    """Returns one convolution that equals a convolution and the BatchNorm after it, from a state_dict."""
    inverse_std = (weights[f"{norm_name}.running_var"] + _BATCH_NORM_EPS).rsqrt()
    gain = weights[f"{norm_name}.weight"].double() * inverse_std
    bias = weights[f"{norm_name}.bias"] - gain * weights[f"{norm_name}.running_mean"]
    weight = weights[f"{conv_name}.weight"] * gain.view(-1, 1, 1, 1)
    return Convolution(weight.float(), bias.float())


class FrozenResNet:
    """The first stages of a ResNet-18, with BatchNorm folded into the convolutions.

    It is not an ``nn.Module``, so that it never counts among the parameters or the state of a network that
    holds it. Its weights follow the input's dtype and device; gradients reach only the input.
    """

    def __init__(self, weights: dict[str, Tensor]) -> None:
        # Layers have timm's names. Every stage has two blocks, such as "layer1.0" and "layer1.1".
        self._stages = ["layer1", "layer2", "layer3"]
        norm_by_conv = {"conv1": "bn1"}
        for stage in self._stages:
            for block in (f"{stage}.0", f"{stage}.1"):
                norm_by_conv[f"{block}.conv1"] = f"{block}.bn1"
                norm_by_conv[f"{block}.conv2"] = f"{block}.bn2"
            if stage != "layer1":
                norm_by_conv[f"{stage}.0.downsample.0"] = f"{stage}.0.downsample.1"
        self._convs = {conv: _fold_batch_norm(weights, conv, norm) for conv, norm in norm_by_conv.items()}
        weight, bias = self._convs["conv1"]
        self._convs["unshuffled"] = Convolution(F.pixel_unshuffle(F.pad(weight, (1, 0, 1, 0)), 2), bias)
        self._converted_convs: dict[tuple[str, torch.device, torch.dtype], Convolution] = {}

    def __deepcopy__(self, memo: object) -> FrozenResNet:
        return self  # it never changes

    def __call__(self, images: Tensor) -> list[Tensor]:
        """Maps images (n, 1 or 3, h, w) in [-1, 1] to maps of h / 4, h / 8, ... rows, channels last."""
        x = normalize_for_imagenet(images).contiguous(memory_format=torch.channels_last)
        x = self._convolve(x, "conv1", stride=2)
        x = F.max_pool2d(x, 3, stride=2, padding=1).relu()
        maps = []
        for stage in self._stages:
            x = self._run_block(x, f"{stage}.0")
            x = self._run_block(x, f"{stage}.1")
            maps.append(x)
        return maps

    def extract_early_maps(self, images: Tensor) -> list[Tensor]:
        """Like a call, but it ends within the third stage, which is cheaper. The sides must be even."""
        x = cut_into_squares(images)
        weight, bias = self.get_convolution("unshuffled", x)
        x = F.conv2d(x, weight, bias)
        x = F.max_pool2d(x, 3, stride=2, padding=1).relu()
        first = self._run_block(self._run_block(x, "layer1.0"), "layer1.1")
        second = self._run_block(self._run_block(first, "layer2.0"), "layer2.1")
        return [first, second, self._run_block(second, "layer3.0")]

    def _run_block(self, x: Tensor, block: str) -> Tensor:
        """Applies the residual block of that name."""
        downsamples = f"{block}.downsample.0" in self._convs
        stride = 2 if downsamples else 1
        residual = self._convolve(x, f"{block}.conv1", stride).relu_()
        shortcut = self._convolve(x, f"{block}.downsample.0", stride) if downsamples else x
        residual = self._convolve(residual, f"{block}.conv2", stride=1)
        return residual.add_(shortcut).relu_()

    def _convolve(self, x: Tensor, name: str, stride: int) -> Tensor:
        weight, bias = self.get_convolution(name, x)
        return F.conv2d(x, weight, bias, stride, padding=weight.shape[-1] // 2)

    def get_convolution(self, name: str, x: Tensor) -> Convolution:
        """Returns the convolution of timm's ``name``, converted once to the device and the dtype of ``x``."""
        key = (name, x.device, x.dtype)
        if key not in self._converted_convs:
            conv = self._convs[name]
            with torch.inference_mode(False):  # a later call may need gradients
                weight = conv.weight.to(x.device, x.dtype).contiguous(memory_format=torch.channels_last)
                self._converted_convs[key] = Convolution(weight, conv.bias.to(x.device, x.dtype))
        return self._converted_convs[key]


def resnet18() -> FrozenResNet:
    """Returns a frozen ResNet-18 as a function from images to the maps after its first three stages.

    Raises:
        UnavailableError: The weights are missing, cannot be downloaded, or are not a ResNet-18's.

    Example::

        first, second, third = resnet18()(images)  # (n, 64, h / 4, w / 4), ...
    """
    return _load_resnet(locate(RESNET18).absolute() / WEIGHTS)


@cache
def _load_resnet(file: Path) -> FrozenResNet:
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        with torch.inference_mode(False):
            weights = load_file(file)
            if "layer1.2.conv1.weight" in weights:
                raise KeyError("it has more layers")
            return FrozenResNet(weights)
    except (OSError, SafetensorError, KeyError) as error:
        raise UnavailableError(
            f"{file} is damaged or no ResNet-18 ({error}); delete {file.resolve()} and get {RESNET18} again"
        ) from error


offer_moved_classes(__name__)
