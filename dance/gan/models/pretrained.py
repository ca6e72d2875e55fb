"""Pretrained networks: their files, from huggingface.co or from a folder, and a frozen ResNet-18."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor

from dance.data import cache_dir
from dance.errors import UnavailableError, remedy

RESNET18, DINOV2 = "timm/resnet18.a1_in1k", "facebook/dinov2-small"
WEIGHTS = "model.safetensors"
# This environment variable names a folder that has a subfolder for each network, such as `dinov2-small`.
FOLDERS = "DANCE_PRETRAINED"
_MEGABYTES = {RESNET18: 47, DINOV2: 88}
# Commits, so that all sites hold the same weights whenever they have downloaded them.
REVISIONS = {
    RESNET18: "491b427b45c94c7fb0e78b5474cc919aff584bbf",
    DINOV2: "ed25f3a31f01632728cabb09d1542f84ab7b0056",
}
_MEAN, _DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)  # of ImageNet's pixels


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
    name, folder = str(source), Path(source).expanduser()
    if not folder.is_dir() and os.environ.get(FOLDERS):
        folder = Path(os.environ[FOLDERS]).expanduser() / folder.name
    if folder.is_dir():
        if missing := [file for file in files if not (folder / file).is_file()]:
            raise UnavailableError(f"{folder} lacks {' and '.join(missing)}; copy the network's files there")
        return folder
    if isinstance(source, Path) or name.count("/") != 1 or name.startswith((".", "/", "~")):
        raise UnavailableError(f"{name} is neither a folder nor a name on huggingface.co, such as {DINOV2}")
    try:
        return _cached(name, files) or _downloaded(name, files)
    except Exception as error:  # the hub's client raises exceptions of several libraries
        cause = remedy("it", error) if isinstance(error, ImportError) else None
        revision = f" --revision {REVISIONS[name]}" if name in REVISIONS else ""
        raise UnavailableError(
            f"{name} is not on this machine, and the download failed ({cause or _cause(error)}). Check the "
            f"name and the connection, or run `hf download {name} {' '.join(files)}{revision} --local-dir "
            f"networks/{folder.name}` on another machine, copy `networks` here, and set {FOLDERS} to its path"
        ) from error


def _cached(name: str, files: Sequence[str]) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    found = [try_to_load_from_cache(name, file, revision=REVISIONS.get(name)) for file in files]
    return Path(str(found[0])).parent if all(isinstance(path, str) for path in found) else None


def _downloaded(name: str, files: Sequence[str]) -> Path:
    from filelock import FileLock
    from huggingface_hub import constants, hf_hub_download

    if constants.HF_HUB_OFFLINE:
        raise ConnectionError("HF_HUB_OFFLINE is set")
    with ExitStack() as stack:
        with suppress(OSError):  # without the lock the download is only announced more than once
            cache_dir().mkdir(parents=True, exist_ok=True)
            stack.enter_context(FileLock(cache_dir() / "pretrained.lock"))
        if folder := _cached(name, files):  # another node has downloaded it meanwhile
            return folder
        size = f" ({_MEGABYTES[name]} MB)" if name in _MEGABYTES else ""
        with suppress(OSError):
            print(
                f"downloading the pretrained network {name}{size} from huggingface.co into "
                f"{constants.HF_HUB_CACHE}, once; HF_HUB_OFFLINE=1 forbids this",
                file=sys.stderr,
                flush=True,
            )
        paths = [hf_hub_download(name, file, revision=REVISIONS.get(name)) for file in files]
    return Path(paths[0]).parent


def _cause(error: BaseException) -> str:
    """Returns the first line of the root cause of an error."""
    while error.__cause__ is not None:
        error = error.__cause__
    return str(error).strip().partition("\n")[0] or type(error).__name__


def normalized(images: Tensor) -> Tensor:
    """Returns grey or colour images (n, c, h, w) in [-1, 1] as networks trained on ImageNet expect them."""
    if images.dim() != 4 or images.shape[1] not in (1, 3):
        raise ValueError(f"expected images (n, 1 or 3, height, width), got {tuple(images.shape)}")
    mean, deviation = images.new_tensor((_MEAN, _DEVIATION))[:, :, None, None]
    return torch.div(images + (1 - 2 * mean), 2 * deviation)


class FrozenResNet:
    """The first stages of a ResNet-18, with BatchNorm folded into the convolutions.

    It is not an ``nn.Module``, so that it never counts among the parameters or the state of a network that
    holds it. Its weights follow the input's dtype and device; gradients reach only the input.

    Attributes:
        channels: The number of channels after each stage.
    """

    def __init__(self, weights: dict[str, Tensor], stages: int) -> None:
        self._blocks = [f"layer{stage + 1}.{k}" for stage in range(stages) for k in (0, 1)]
        norms = {"conv1": "bn1"}
        for block in self._blocks:
            norms |= {f"{block}.conv{k}": f"{block}.bn{k}" for k in (1, 2)}
            if block.endswith(".0") and block != "layer1.0":
                norms[f"{block}.downsample.0"] = f"{block}.downsample.1"
        self._folded = {}
        for conv, norm in norms.items():
            gain = weights[f"{norm}.weight"].double() * (weights[f"{norm}.running_var"] + 1e-5).rsqrt()
            bias = weights[f"{norm}.bias"] - gain * weights[f"{norm}.running_mean"]
            self._folded[conv] = (weights[f"{conv}.weight"] * gain.view(-1, 1, 1, 1)).float(), bias.float()
        self._placed: dict[tuple[str, torch.device, torch.dtype], tuple[Tensor, Tensor]] = {}
        self.channels = tuple(len(self._folded[f"{block}.conv2"][1]) for block in self._blocks[1::2])

    def __deepcopy__(self, memo: object) -> FrozenResNet:
        return self  # it never changes

    def __call__(self, images: Tensor) -> list[Tensor]:
        """Maps images (n, 1 or 3, h, w) in [-1, 1] to maps of h / 4, h / 8, ... rows, channels last."""
        x = normalized(images).contiguous(memory_format=torch.channels_last)
        x, maps = F.max_pool2d(self._convolved(x, "conv1", 2), 3, 2, 1).relu(), []
        for block in self._blocks:
            halves = f"{block}.downsample.0" in self._folded
            inner = self._convolved(x, f"{block}.conv1", 2 if halves else 1).relu_()
            shortcut = self._convolved(x, f"{block}.downsample.0", 2) if halves else x
            x = self._convolved(inner, f"{block}.conv2", 1).add_(shortcut).relu_()
            maps.append(x)
        return maps[1::2]

    def _convolved(self, x: Tensor, name: str, stride: int) -> Tensor:
        key = name, x.device, x.dtype
        if key not in self._placed:
            with torch.inference_mode(False):  # a later call may need gradients
                kernel, bias = (each.to(x.device, x.dtype) for each in self._folded[name])
                self._placed[key] = kernel.contiguous(memory_format=torch.channels_last), bias
        kernel, bias = self._placed[key]
        return F.conv2d(x, kernel, bias, stride, kernel.shape[-1] // 2)


def resnet18(source: str | Path = RESNET18, stages: int = 3) -> FrozenResNet:
    """Returns a frozen ResNet-18 as a function from images to the maps after its stages.

    Args:
        source: A name on huggingface.co or a folder, with a model.safetensors that has timm's names.
        stages: How many, from 1 to 4.

    Raises:
        UnavailableError: The weights are missing, cannot be downloaded, or are not a ResNet-18's.

    Example::

        first, second, third = resnet18()(images)  # (n, 64, h / 4, w / 4), ...
    """
    if not 1 <= stages <= 4:
        raise ValueError(f"resnet18: expected 1 to 4 stages, got {stages}")
    return _read(locate(source).absolute() / WEIGHTS, stages)


@cache
def _read(file: Path, stages: int) -> FrozenResNet:
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        with torch.inference_mode(False):
            weights = load_file(file)
            if "layer1.2.conv1.weight" in weights:
                raise KeyError("it has more layers")
            return FrozenResNet(weights, stages)
    except (OSError, SafetensorError, KeyError) as error:
        raise UnavailableError(
            f"{file} is damaged or no ResNet-18 ({error}); delete {file.resolve()} and get {RESNET18} again"
        ) from error
