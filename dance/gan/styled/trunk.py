"""The frozen ResNet, with one forward pass for real images and samples, and a backward pass for the samples.

Autograd would need two forward passes for that.

Oracle: `FrozenResNet.extract_early_maps`. Test: tests/gan/fitting/test_critic.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor
from torch.autograd.function import once_differentiable

from dance.codecs import _native
from dance.gan.common.pretrained import FrozenResNet
from dance.gan.styled import core_layers

_STAGES = (("layer1.0", "layer1.1"), ("layer2.0", "layer2.1"), ("layer3.0",))
_POOLING = ([3, 3], [2, 2], [1, 1], [1, 1], False)  # kernel, stride, padding, dilation, ceil_mode
_ATEN = torch.ops.aten


class _Layer:
    """A frozen convolution. Its stride halves even sides, if it has one."""

    def __init__(self, layer: core_layers.Layer) -> None:
        self._layer = layer

    def run(self, maps: Tensor, addend: Tensor | None = None, *, rectifies: bool = True) -> Tensor:
        output = F.conv2d(maps, *self._layer)
        if addend is not None:
            output += addend
        return output.relu_() if rectifies else output

    def backpropagate(self, grad: Tensor, addend: Tensor | None = None, gate: Tensor | None = None) -> Tensor:
        """With ``gate``, the result of a ReLU, the gradient passes through that too."""
        weight, _, stride, padding = self._layer
        grad = F.conv_transpose2d(grad, weight, None, stride, padding, stride - 1)
        if addend is not None:
            grad += addend
        return grad if gate is None else _ATEN.threshold_backward(grad, gate, 0)


class _CoreLayer(_Layer):
    def __init__(self, layer: core_layers.Layer, side: int) -> None:
        super().__init__(layer)
        self._forward = core_layers.Filter(layer, side, is_backward=False)
        self._backward = core_layers.Filter(layer, side, is_backward=True)

    def run(self, maps: Tensor, addend: Tensor | None = None, *, rectifies: bool = True) -> Tensor:
        return self._forward.apply(maps, addend, None, slope=0 if rectifies else 1)

    def backpropagate(self, grad: Tensor, addend: Tensor | None = None, gate: Tensor | None = None) -> Tensor:
        return self._backward.apply(grad, addend, gate, slope=1 if gate is None else 0)


class _Block(NamedTuple):
    first: _Layer
    second: _Layer
    shortcut: _Layer | None

    def run(self, maps: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the results of both ReLUs."""
        hidden = self.first.run(maps)
        shortcut = maps if self.shortcut is None else self.shortcut.run(maps, rectifies=False)
        return hidden, self.second.run(hidden, shortcut)

    def backpropagate(self, grad: Tensor, maps: Tensor, hidden: Tensor, maps_grad: Tensor | None) -> Tensor:
        """Both gradients are those before a ReLU. A block with a shortcut adds ``maps_grad`` of a head."""
        hidden_grad = self.second.backpropagate(grad, gate=hidden)
        shortcut_grad = grad if self.shortcut is None else self.shortcut.backpropagate(grad, maps_grad)
        return self.first.backpropagate(hidden_grad, shortcut_grad, gate=maps)


class Trunk:
    """It takes images of the side and on the device of ``like``, and standardizes each stage's maps."""

    def __init__(self, resnet: FrozenResNet, scales: Sequence[tuple[Tensor, Tensor]], like: Tensor) -> None:
        def build_layer(name: str, side: int, stride: int = 1) -> _Layer:
            weight, bias = resnet.get_convolution(name, like)
            layer = core_layers.Layer(weight, bias, stride, weight.shape[2] // 2)
            return _CoreLayer(layer, side) if core_layers.can_run(like) else _Layer(layer)

        def build_block(name: str, side: int) -> _Block:
            second = build_layer(f"{name}.conv2", side)
            if name not in ("layer2.0", "layer3.0"):
                return _Block(build_layer(f"{name}.conv1", side), second, None)
            first = build_layer(f"{name}.conv1", 2 * side, stride=2)
            return _Block(first, second, build_layer(f"{name}.downsample.0", 2 * side, stride=2))

        side = like.shape[2]
        self.stem = build_layer("conv1", side, stride=2)
        self.stages = [
            [build_block(name, side >> halvings) for name in names]
            for halvings, names in enumerate(_STAGES, 2)
        ]
        self.gains = [(1 / std).to(like) for _, std in scales]
        self.offsets = [(-mean / std).to(like) for mean, std in scales]

    def __call__(self, real: Tensor, fake: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the maps of both batches, and those of ``fake``, which alone are differentiable."""
        _native.sync_threads_with_torch()
        outputs = _Pass.apply(self, real, fake)
        return list(outputs[::2]), list(outputs[1::2])


class _Pass(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, trunk: Trunk, real: Tensor, fake: Tensor) -> tuple[Tensor, ...]:
        fakes = slice(len(real), None)
        images = torch.cat([real, fake]).contiguous(memory_format=torch.channels_last)
        stem = trunk.stem.run(images)  # its ReLU commutes with the pooling
        maps, places = _ATEN.max_pool2d_with_indices(stem, *_POOLING)
        saved = [stem[fakes], places[fakes], maps[fakes]]
        outputs = []
        for blocks, gain, offset in zip(trunk.stages, trunk.gains, trunk.offsets, strict=True):
            for block in blocks:
                hidden, maps = block.run(maps)
                saved += [hidden[fakes], maps[fakes]]
            standardized = torch.addcmul(offset, maps, gain)
            outputs += [standardized, standardized[fakes].detach()]
        ctx.trunk = trunk
        ctx.save_for_backward(*saved)
        ctx.mark_non_differentiable(*outputs[::2])
        ctx.set_materialize_grads(False)  # of the outputs that are not differentiable
        return tuple(outputs)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *output_grads: Tensor) -> tuple[None, None, Tensor]:
        trunk: Trunk = ctx.trunk
        stem, places, *saved = ctx.saved_tensors
        *stage_grads, grad = map(torch.mul, output_grads[1::2], trunk.gains)
        grad = _ATEN.threshold_backward(grad, saved.pop(), 0)
        for block in reversed([block for blocks in trunk.stages for block in blocks]):
            hidden = saved.pop()
            maps_grad = None if block.shortcut is None else stage_grads.pop()
            grad = block.backpropagate(grad, saved.pop(), hidden, maps_grad)
        grad = _ATEN.max_pool2d_with_indices_backward(grad, stem, *_POOLING, places)
        return None, None, trunk.stem.backpropagate(grad)
