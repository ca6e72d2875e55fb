"""A narrow ResNet-18 of torch's own layers, with random weights under timm's names."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor, nn


class Block(nn.Module):
    def __init__(self, before: int, after: int) -> None:
        super().__init__()
        stride = 1 if before == after else 2
        self.conv1, self.bn1 = nn.Conv2d(before, after, 3, stride, 1, bias=False), nn.BatchNorm2d(after)
        self.conv2, self.bn2 = nn.Conv2d(after, after, 3, 1, 1, bias=False), nn.BatchNorm2d(after)
        shortcut = nn.Conv2d(before, after, 1, 2, bias=False), nn.BatchNorm2d(after)
        self.downsample = nn.Sequential(*shortcut if stride == 2 else ())

    def forward(self, x: Tensor) -> Tensor:
        return (self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x)).relu()


class ResNet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(3, width, 7, 2, 3, bias=False), nn.BatchNorm2d(width)
        for k in range(4):
            before, after = width << max(k - 1, 0), width << k
            self.add_module(f"layer{k + 1}", nn.Sequential(Block(before, after), Block(after, after)))

    def forward(self, x: Tensor) -> list[Tensor]:
        x = nn.functional.max_pool2d(self.bn1(self.conv1(x)).relu(), 3, 2, 1)
        return [x := self.get_submodule(f"layer{k}")(x) for k in (1, 2, 3, 4)]


def write(folder: Path, width: int = 4) -> ResNet:
    """Writes folder/resnet18.a1_in1k/model.safetensors, for DANCE_PRETRAINED=folder."""
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        network = ResNet(width).eval()
        for norm in (each for each in network.modules() if isinstance(each, nn.BatchNorm2d)):
            for tensor, middle in (norm.weight, 1), (norm.bias, 0), (norm.running_mean, 0):
                tensor.normal_(middle, 0.1)
            norm.running_var.uniform_(0.2, 0.6)
    (folder / "resnet18.a1_in1k").mkdir(parents=True, exist_ok=True)
    save_file(network.state_dict(), folder / "resnet18.a1_in1k" / "model.safetensors")
    return network
