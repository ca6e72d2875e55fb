"""The backward pass of mlp networks as matrix products that write directly into the flat gradient.

It equals autograd's up to rounding, in half the time: with small batches autograd would mostly allocate, copy
and add gradients as large as the parameters.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from dance.gan.models import mlp
from dance.gan.models.flat import FlatModule
from dance.gan.models.layers import beside, one_hot

_relu_backward = torch.ops.aten.threshold_backward
_leaky_backward = torch.ops.aten.leaky_relu_backward
_tanh_backward = torch.ops.aten.tanh_backward
_SLOPE = 0.2


class _Linear:
    """A linear layer's parameters, and their views of the flat gradient."""

    def __init__(self, net: FlatModule, layer: nn.Linear) -> None:
        self.weight, self.bias = layer.weight, layer.bias
        self.to_weight, self.to_bias = net.place_of(layer.weight), net.place_of(layer.bias)

    def __call__(self, given: Tensor) -> Tensor:
        return torch.addmm(self.bias, given, self.weight.t())

    def backward(self, slopes: Tensor, given: Tensor) -> None:
        """Writes the weight and bias gradients, from the output gradient `slopes` and the input `given`."""
        torch.mm(slopes.t(), given, out=self.to_weight)
        torch.sum(slopes, 0, out=self.to_bias)


class Generator:
    """An `mlp.Generator` without autograd."""

    def __init__(self, net: FlatModule, module: mlp.Generator) -> None:
        self.shape = module.shape
        self.layers = [_Linear(net, layer) for layer in module.layers if isinstance(layer, nn.Linear)]
        self._inputs: list[Tensor] = []
        self._output = torch.empty(0)

    @torch.no_grad()
    def __call__(self, noise: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns images (n, c, h, w), and saves the activations for `backward`."""
        value = beside(noise, labels, self.shape)
        self._inputs = [value]
        for layer in self.layers[:-1]:
            value = layer(value).relu_()
            self._inputs.append(value)
        self._output = self.layers[-1](value).tanh_()
        return self._output.view(-1, *self.shape.image)

    @torch.no_grad()
    def backward(self, weight: Tensor) -> None:
        """Sets the net's `gradient` to that of (images * weight).sum(), for the last forward pass."""
        slopes = _tanh_backward(weight.reshape(self._output.shape), self._output)
        for layer, given in zip(reversed(self.layers), reversed(self._inputs), strict=True):
            layer.backward(slopes, given)
            if layer is not self.layers[0]:
                slopes = _relu_backward(slopes @ layer.weight, given, 0)
        self._inputs.clear()


class Discriminator:
    """An `mlp.Discriminator` with one logit and no normalisation, without autograd."""

    def __init__(self, net: FlatModule, module: mlp.Discriminator) -> None:
        self.layers = [_Linear(net, layer) for layer in module.layers if isinstance(layer, nn.Linear)]
        self.last = _Linear(net, module.logit.layer)
        embedding = module.logit.embedding
        self.embedding = None if embedding is None else embedding.weight
        self.to_embedding = None if embedding is None else net.place_of(embedding.weight)
        # From the last forward pass: each layer's input, and the vectors that map features to logits.
        self._inputs: list[Tensor] = []
        self._directions = torch.empty(0)
        self._places = torch.empty(0)  # one-hot labels

    @torch.no_grad()
    def __call__(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns logits (n, 1), and saves the activations for the other methods."""
        value = images.flatten(1)
        self._inputs = [value]
        for layer in self.layers:
            value = nn.functional.leaky_relu_(layer(value), _SLOPE)
            self._inputs.append(value)
        self._directions = self.last.weight.expand(len(value), -1)
        if self.embedding is None:
            return self.last(value)
        assert labels is not None
        self._places = one_hot(labels, len(self.embedding))
        self._directions = self._directions + self.embedding[labels]
        return (value * self._directions).sum(1, keepdim=True) + self.last.bias

    @torch.no_grad()
    def backward(self, slopes: Tensor) -> None:
        """Sets the net's `gradient` to that of (logits * slopes).sum(), for the last forward pass."""
        features = self._inputs[-1]
        self.last.backward(slopes, features)
        if self.to_embedding is not None:
            torch.mm(self._places.t(), slopes * features, out=self.to_embedding)
        slopes = slopes * self._directions
        for k in reversed(range(len(self.layers))):
            slopes = _leaky_backward(slopes, self._inputs[k + 1], _SLOPE, True)
            self.layers[k].backward(slopes, self._inputs[k])
            if k:
                slopes = slopes @ self.layers[k].weight

    @torch.no_grad()
    def at_images(self, slopes: Tensor) -> Tensor:
        """Returns the gradient of (logits * slopes).sum() with respect to the images, (n, c * h * w)."""
        return self._down(slopes * self._directions, len(slopes))[-1]

    def _down(self, slopes: Tensor, count: int) -> list[Tensor]:
        """Returns gradients for the first `count` images: at each layer's output, last first, then input."""
        found = []
        for k in reversed(range(len(self.layers))):
            slopes = _leaky_backward(slopes, self._inputs[k + 1][:count], _SLOPE, True)
            found.append(slopes)
            slopes = slopes @ self.layers[k].weight
        return [*found, slopes]

    @torch.no_grad()
    def add_r1(self, weight: float, count: int) -> None:
        """Adds to the net's `gradient` that of `weight` times the R1 penalty of the first `count` images.

        With v the gradient of a logit at its image, W_k the weights and S_k the slopes of the activations,
            v = W_1^T S_1 W_2^T S_2 ... d,    penalty = mean |v|^2 / 2,
        and S_k does not change with the weights: a product of matrices, whose derivative goes up again
        through the layers, without their biases.
        """
        *down, at_images = self._down(self._directions[:count], count)
        up = at_images.mul_(weight / count)
        for k, layer in enumerate(self.layers):
            layer.to_weight.addmm_(down[-1 - k].t(), up)
            up = _leaky_backward(up @ layer.weight.t(), self._inputs[k + 1][:count], _SLOPE, True)
        self.last.to_weight.add_(up.sum(0))
        if self.to_embedding is not None:
            self.to_embedding.addmm_(self._places[:count].t(), up)


def manual_generator(net: FlatModule) -> Generator | None:
    """Returns the same network without autograd; None where there is no such form of it."""
    module = net.module
    return Generator(net, module) if type(module) is mlp.Generator else None


def manual_discriminator(net: FlatModule) -> Discriminator | None:
    """Returns the same network without autograd; None where there is no such form of it."""
    module = net.module
    if type(module) is not mlp.Discriminator:
        return None
    plain = all(
        isinstance(layer, nn.Flatten | nn.Identity | nn.LeakyReLU) or type(layer) is nn.Linear
        for layer in module.layers
    )
    return Discriminator(net, module) if plain and module.logit.generators is None else None
