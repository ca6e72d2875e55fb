"""The frozen ResNet, with one forward pass for real images and samples, and a backward pass for the samples.

Autograd would need two forward passes for that. With small batches, a convolution on a CPU spends much of its
time on bringing the weights into oneDNN's layout, so that is done once.

Oracle: `FrozenResNet.extract_early_maps`. Test: tests/gan/fitting/test_critic.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor
from torch.autograd.function import once_differentiable

from dance.gan.common.pretrained import Convolution, FrozenResNet

_STAGES = (("layer1.0", "layer1.1"), ("layer2.0", "layer2.1"), ("layer3.0",))
_POOLING = ([3, 3], [2, 2], [1, 1], [1, 1], False)  # kernel, stride, padding, dilation, ceil_mode
_ATEN = torch.ops.aten
_ONEDNN = torch.ops.mkldnn
_PACKED_OPERATORS = (
    "_reorder_convolution_weight",
    "_reorder_convolution_transpose_weight",
    "_convolution_pointwise",
    "_convolution_transpose_pointwise",
)


def _can_pack(weight: Tensor) -> bool:
    has_vectors = torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")
    has_operators = all(hasattr(_ONEDNN, name) for name in _PACKED_OPERATORS)
    return weight.is_cpu and has_vectors and has_operators and bool(torch.backends.mkldnn.enabled)


class _Layer:
    """A frozen convolution. Its stride halves even sides, if it has one."""

    def __init__(self, conv: Convolution, stride: int, padding: int) -> None:
        self._weight, self._bias = conv
        self._stride = [stride] * 2
        self._padding = [padding] * 2
        self._is_packed = _can_pack(conv.weight)
        self._packed: dict[tuple[bool, torch.Size], Tensor] = {}  # by direction and shape of the input

    def run(self, maps: Tensor, *, rectifies: bool = False) -> Tensor:
        if not self._is_packed:
            output = F.conv2d(maps, self._weight, self._bias, self._stride, self._padding)
            return output.relu_() if rectifies else output
        geometry = (self._padding, self._stride, [1, 1], 1)
        key = (False, maps.shape)
        if key not in self._packed:
            self._packed[key] = _ONEDNN._reorder_convolution_weight(self._weight, *geometry, maps.shape)
        activation = "relu" if rectifies else "none"
        result: Tensor = _ONEDNN._convolution_pointwise(
            maps, self._packed[key], self._bias, *geometry, activation, [], ""
        )
        return result

    def backpropagate(self, grad: Tensor) -> Tensor:
        margin = [stride - 1 for stride in self._stride]
        if not self._is_packed:
            return F.conv_transpose2d(grad, self._weight, None, self._stride, self._padding, margin)
        geometry = (self._padding, margin, self._stride, [1, 1], 1)
        key = (True, grad.shape)
        if key not in self._packed:
            self._packed[key] = _ONEDNN._reorder_convolution_transpose_weight(
                self._weight, *geometry, grad.shape
            )
        result: Tensor = _ONEDNN._convolution_transpose_pointwise(
            grad, self._packed[key], None, *geometry, "none", [], ""
        )
        return result


class _Block(NamedTuple):
    first: _Layer
    second: _Layer
    shortcut: _Layer | None

    def run(self, maps: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the results of both ReLUs."""
        hidden = self.first.run(maps, rectifies=True)
        shortcut = maps if self.shortcut is None else self.shortcut.run(maps)
        return hidden, self.second.run(hidden).add_(shortcut).relu_()

    def backpropagate(self, grad: Tensor, hidden: Tensor, output: Tensor) -> Tensor:
        grad = _ATEN.threshold_backward(grad, output, 0)
        hidden_grad = _ATEN.threshold_backward(self.second.backpropagate(grad), hidden, 0)
        shortcut_grad = grad if self.shortcut is None else self.shortcut.backpropagate(grad)
        return self.first.backpropagate(hidden_grad).add_(shortcut_grad)


class Trunk:
    """It runs on the device of ``like``, and standardizes each stage by a mean and a deviation."""

    def __init__(self, resnet: FrozenResNet, scales: Sequence[tuple[Tensor, Tensor]], like: Tensor) -> None:
        def build_block(name: str) -> _Block:
            stride = 2 if name in ("layer2.0", "layer3.0") else 1
            first = _Layer(resnet.get_convolution(f"{name}.conv1", like), stride, 1)
            second = _Layer(resnet.get_convolution(f"{name}.conv2", like), 1, 1)
            if stride == 1:
                return _Block(first, second, None)
            return _Block(first, second, _Layer(resnet.get_convolution(f"{name}.downsample.0", like), 2, 0))

        self.stem = _Layer(resnet.get_convolution("unshuffled", like), 1, 0)
        self.stages = [[build_block(name) for name in names] for names in _STAGES]
        self.gains = [(1 / std).to(like) for _, std in scales]
        self.offsets = [(-mean / std).to(like) for mean, std in scales]

    def __call__(self, squares: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the maps of all ``squares``, and their second halves, which alone are differentiable."""
        outputs = _Pass.apply(self, squares)  # type: ignore[no-untyped-call]
        return list(outputs[::2]), list(outputs[1::2])


class _Pass(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, trunk: Trunk, squares: Tensor) -> tuple[Tensor, ...]:
        fakes = slice(len(squares) // 2, None)
        stem = trunk.stem.run(squares, rectifies=True)  # which commutes with the pooling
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
    def backward(ctx: Any, *output_grads: Tensor) -> tuple[None, Tensor]:
        trunk: Trunk = ctx.trunk
        stem, places, pooled, *saved = ctx.saved_tensors
        grad = torch.zeros_like(saved[-1])
        stages = list(zip(trunk.stages, trunk.gains, output_grads[1::2], strict=True))
        for blocks, gain, maps_grad in reversed(stages):
            grad.addcmul_(maps_grad, gain)
            for block in reversed(blocks):
                output = saved.pop()
                grad = block.backpropagate(grad, saved.pop(), output)
        grad = _ATEN.threshold_backward(grad, pooled, 0)
        grad = _ATEN.max_pool2d_with_indices_backward(grad, stem, *_POOLING, places)
        grad = trunk.stem.backpropagate(grad)
        return None, torch.cat([torch.zeros_like(grad), grad])
