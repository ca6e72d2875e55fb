"""The layers that the core runs on a CPU (csrc/networks). It takes addresses, so all shapes are checked here.

Test: tests/gan/fitting/test_core_layers.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from dance.codecs import _native


class Layer(NamedTuple):
    """A square convolution."""

    weight: Tensor
    bias: Tensor
    stride: int
    padding: int

    @property
    def geometry(self) -> tuple[int, int, int, int]:
        return self.weight.shape[0], self.weight.shape[2], self.stride, self.padding


class HeadGrads(NamedTuple):
    loss: float
    weight_grads: list[Tensor]
    bias_grads: list[Tensor]
    last_grad: Tensor


def can_run(tensor: Tensor) -> bool:
    return tensor.is_cpu and tensor.dtype == torch.float32


def _arrange(tensor: Tensor, *shape: int, layout: torch.memory_format = torch.contiguous_format) -> Tensor:
    if tensor.shape != shape or not can_run(tensor):
        raise ValueError(
            f"expected float32 {shape} on the CPU, got {tensor.dtype} {tuple(tensor.shape)} on "
            f"{tensor.device}; give the network images of its channels, and a site for each"
        )
    return tensor.contiguous(memory_format=layout)


def _arrange_maps(maps: Tensor, count: int, width: int, side: int) -> Tensor:
    return _arrange(maps, count, width, side, side, layout=torch.channels_last)


def _arrange_layer(layer: Layer, in_width: int) -> Layer:
    width, kernel, stride, padding = layer.geometry
    weight = _arrange(layer.weight, width, in_width, kernel, kernel)
    return Layer(weight, _arrange(layer.bias, width), stride, padding)


def _locate(*tensors: Tensor | None) -> list[int]:
    return [0 if tensor is None else tensor.data_ptr() for tensor in tensors]


class Filter:
    """One direction of a frozen convolution, whose input has ``side`` pixels. It copies the weight."""

    def __init__(self, layer: Layer, side: int, *, is_backward: bool) -> None:
        width, kernel, stride, padding = layer.geometry
        in_width = layer.weight.shape[1]
        layer = _arrange_layer(layer, in_width)
        self._filter = _native.Filter(side, in_width, layer.geometry, layer.weight.data_ptr(), is_backward)
        self._bias = None if is_backward else layer.bias
        sizes = [(in_width, side), (width, (side + 2 * padding - kernel) // stride + 1)]
        self._source_size, self._target_size = reversed(sizes) if is_backward else sizes

    def apply(self, maps: Tensor, addend: Tensor | None, gate: Tensor | None, slope: float) -> Tensor:
        """The arguments are those of `Finish` in csrc/networks/kernels.h."""
        count = maps.shape[0]
        width, side = self._target_size
        maps = _arrange_maps(maps, count, *self._source_size)
        addend = None if addend is None else _arrange_maps(addend, count, width, side)
        gate = None if gate is None else _arrange_maps(gate, count, width, side)
        result = maps.new_empty_strided(
            (count, width, side, side), (side * side * width, 1, side * width, width)
        )
        source, target, bias, addends, gates = _locate(maps, result, self._bias, addend, gate)
        self._filter.apply(count, source, target, bias, addends, gates, slope)
        return result


def find_head_grads(layers: Sequence[Layer], maps: Tensor, last: Tensor, slope: float) -> HeadGrads:
    """Returns the hinge loss of a head on ``maps`` whose first half is real, with its gradients."""
    layers, maps, last = _arrange_head(layers, maps, last)
    weight_grads = [torch.empty_like(layer.weight) for layer in layers]
    bias_grads = [torch.empty_like(layer.bias) for layer in layers]
    last_grad = torch.empty_like(last)
    fields = [
        (layer.geometry, _locate(layer.weight, layer.bias, *grads))
        for layer, *grads in zip(layers, weight_grads, bias_grads, strict=True)
    ]
    count, width, side, _ = maps.shape
    loss = _native.judge_maps(count, side, width, fields, slope, _locate(maps, None, last, last_grad))
    return HeadGrads(loss, weight_grads, bias_grads, last_grad)


def find_maps_grad(layers: Sequence[Layer], maps: Tensor, last: Tensor, slope: float) -> tuple[float, Tensor]:
    """Returns the generator's loss under a head, and its gradient."""
    layers, maps, last = _arrange_head(layers, maps, last)
    grad = torch.empty_like(maps)
    last_grad = torch.empty_like(last)
    fields = [(layer.geometry, _locate(layer.weight, layer.bias, None, None)) for layer in layers]
    count, width, side, _ = maps.shape
    return _native.judge_maps(count, side, width, fields, slope, _locate(maps, grad, last, last_grad)), grad


def _arrange_head(layers: Sequence[Layer], maps: Tensor, last: Tensor) -> tuple[list[Layer], Tensor, Tensor]:
    count, _, side, _ = maps.shape
    widths = [layers[0].weight.shape[1], *(layer.weight.shape[0] for layer in layers)]
    maps = _arrange_maps(maps, count, widths[0], side)
    last = last.expand(count, -1) if last.shape[0] == 1 else last
    return list(map(_arrange_layer, layers, widths)), maps, _arrange(last, count, widths[-1])


def normalize(maps: Tensor, gain: Tensor, offset: Tensor, norm: nn.GroupNorm) -> Tensor:
    """Returns the SiLU of ``maps``, normalized as by ``norm``, but with a gain and offset for each image."""
    count, width, side, _ = maps.shape
    maps = _arrange_maps(maps, count, width, side)
    gain, offset = _arrange(gain, count, width), _arrange(offset, count, width)
    result: Tensor = _Norm.apply(maps, gain, offset, norm.num_groups, norm.eps)
    return result


class _Norm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, maps: Tensor, gain: Tensor, offset: Tensor, groups: int, epsilon: float) -> Tensor:
        count, width, side, _ = maps.shape
        ctx.settings = (side, width, groups, epsilon)
        ctx.save_for_backward(maps, gain, offset)
        output = torch.empty_like(maps)
        _native.sync_threads_with_torch()
        norm: Any = (*ctx.settings, *_locate(maps, gain, offset))
        _native.normalize_maps(count, norm, output.data_ptr())
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        maps, gain, offset = ctx.saved_tensors
        count, width, side, _ = grad.shape
        # A hook of saved tensors may have changed their layout.
        inputs = [_arrange_maps(maps, count, width, side), gain.contiguous(), offset.contiguous()]
        grad = _arrange_maps(grad, count, width, side)
        grads = list(map(torch.empty_like, inputs))
        norm: Any = (*ctx.settings, *_locate(*inputs))
        _native.find_norm_grads(count, norm, _locate(grad, *grads))
        return *grads, None, None
