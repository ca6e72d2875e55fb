"""The backward pass of mlp networks as matrix products that write directly into the flat gradient.

It equals autograd's up to rounding, in half the time: with small batches autograd would mostly allocate, copy
and add gradients as large as the parameters.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from dance.gan.builtin.models import mlp
from dance.gan.builtin.models.flat import FlatModule
from dance.gan.builtin.models.layers import condition_noise, one_hot

_relu_backward = torch.ops.aten.threshold_backward
_leaky_relu_backward = torch.ops.aten.leaky_relu_backward
_tanh_backward = torch.ops.aten.tanh_backward
_NEGATIVE_SLOPE = 0.2  # as in mlp.Discriminator


class _Linear:
    """A linear layer's parameters, and their views of the flat gradient."""

    def __init__(self, net: FlatModule, layer: nn.Linear) -> None:
        self.weight = layer.weight
        self.bias = layer.bias
        self.weight_grad = net.place_of(layer.weight)
        self.bias_grad = net.place_of(layer.bias)

    def __call__(self, inputs: Tensor) -> Tensor:
        return torch.addmm(self.bias, inputs, self.weight.t())

    def backward(self, grad: Tensor, inputs: Tensor) -> None:
        """Writes the weight and bias gradients, given the layer's inputs and the gradient at its output."""
        torch.mm(grad.t(), inputs, out=self.weight_grad)
        torch.sum(grad, 0, out=self.bias_grad)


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
        activations = condition_noise(noise, labels, self.shape)
        self._inputs = [activations]
        for layer in self.layers[:-1]:
            activations = layer(activations).relu_()
            self._inputs.append(activations)
        self._output = self.layers[-1](activations).tanh_()
        return self._output.view(-1, *self.shape.image)

    @torch.no_grad()
    def backward(self, image_grad: Tensor) -> None:
        """Sets the net's `gradient` to that of (images * image_grad).sum(), for the last forward pass."""
        grad = _tanh_backward(image_grad.reshape(self._output.shape), self._output)
        for layer, inputs in zip(reversed(self.layers), reversed(self._inputs), strict=True):
            layer.backward(grad, inputs)
            if layer is not self.layers[0]:
                grad = _relu_backward(grad @ layer.weight, inputs, 0)
        self._inputs.clear()


class Discriminator:
    """An `mlp.Discriminator` with one logit and no normalisation, without autograd."""

    def __init__(self, net: FlatModule, module: mlp.Discriminator) -> None:
        self.layers = [_Linear(net, layer) for layer in module.layers if isinstance(layer, nn.Linear)]
        self.last = _Linear(net, module.logit.layer)
        embedding = module.logit.embedding
        self.embedding = None if embedding is None else embedding.weight
        self.embedding_grad = None if embedding is None else net.place_of(embedding.weight)
        # Saved by the forward pass: each layer's input, and per image the weights from features to logit.
        self._inputs: list[Tensor] = []
        self._logit_weights = torch.empty(0)
        self._one_hot_labels = torch.empty(0)

    @torch.no_grad()
    def __call__(self, images: Tensor, labels: Tensor | None = None) -> Tensor:
        """Returns logits (n, 1), and saves the activations for the other methods."""
        activations = images.flatten(1)
        self._inputs = [activations]
        for layer in self.layers:
            activations = nn.functional.leaky_relu_(layer(activations), _NEGATIVE_SLOPE)
            self._inputs.append(activations)
        self._logit_weights = self.last.weight.expand(len(activations), -1)
        if self.embedding is None:
            return self.last(activations)
        assert labels is not None
        self._one_hot_labels = one_hot(labels, len(self.embedding))
        self._logit_weights = self._logit_weights + self.embedding[labels]
        return (activations * self._logit_weights).sum(1, keepdim=True) + self.last.bias

    @torch.no_grad()
    def backward(self, logit_grad: Tensor) -> None:
        """Sets the net's `gradient` to that of (logits * logit_grad).sum(), for the last forward pass."""
        features = self._inputs[-1]
        self.last.backward(logit_grad, features)
        if self.embedding_grad is not None:
            torch.mm(self._one_hot_labels.t(), logit_grad * features, out=self.embedding_grad)
        grad = logit_grad * self._logit_weights
        for index in reversed(range(len(self.layers))):
            grad = _activation_backward(grad, self._inputs[index + 1])
            self.layers[index].backward(grad, self._inputs[index])
            if index > 0:
                grad = grad @ self.layers[index].weight

    @torch.no_grad()
    def image_gradient(self, logit_grad: Tensor) -> Tensor:
        """Returns the gradient of (logits * logit_grad).sum() with respect to the images, (n, c * h * w)."""
        image_grad, _ = self._backpropagate(logit_grad * self._logit_weights, len(logit_grad))
        return image_grad

    def _backpropagate(self, feature_grad: Tensor, count: int) -> tuple[Tensor, list[Tensor]]:
        """Returns the gradients at the first `count` images, and at each linear layer's output for them."""
        grad = feature_grad
        output_grads = []
        for index in reversed(range(len(self.layers))):
            grad = _activation_backward(grad, self._inputs[index + 1][:count])
            output_grads.append(grad)
            grad = grad @ self.layers[index].weight
        output_grads.reverse()
        return grad, output_grads

    @torch.no_grad()
    def add_r1(self, weight: float, count: int) -> None:
        """Adds to the net's `gradient` that of `weight` times the R1 penalty of the first `count` images.

        Let W_k be the weights, S_k the slopes of the activations, and d the vector that maps features to the
        logit. The gradient of a logit at its image is
            v = W_1^T S_1 W_2^T S_2 ... d,    and penalty = mean |v|^2 / 2.
        S_k does not change with the weights, so v is a product of matrices. Its derivative passes through
        the layers from first to last, without their biases.
        """
        image_grad, output_grads = self._backpropagate(self._logit_weights[:count], count)
        penalty_grad = image_grad.mul_(weight / count)
        for index, layer in enumerate(self.layers):
            layer.weight_grad.addmm_(output_grads[index].t(), penalty_grad)
            penalty_grad = penalty_grad @ layer.weight.t()
            penalty_grad = _activation_backward(penalty_grad, self._inputs[index + 1][:count])
        self.last.weight_grad.add_(penalty_grad.sum(0))
        if self.embedding_grad is not None:
            self.embedding_grad.addmm_(self._one_hot_labels[:count].t(), penalty_grad)


def _activation_backward(grad: Tensor, output: Tensor) -> Tensor:
    """Returns the gradient before a LeakyReLU, from its output and the gradient there."""
    is_output = True  # aten would otherwise take `output` for the input
    input_grad: Tensor = _leaky_relu_backward(grad, output, _NEGATIVE_SLOPE, is_output)
    return input_grad


def manual_generator(net: FlatModule) -> Generator | None:
    """Returns the same network without autograd, or None unless it is an mlp."""
    module = net.module
    return Generator(net, module) if type(module) is mlp.Generator else None


def manual_discriminator(net: FlatModule) -> Discriminator | None:
    """Returns the same network without autograd, or None unless it is an unnormalized mlp with one output."""
    module = net.module
    if type(module) is not mlp.Discriminator:
        return None
    is_unnormalized = all(
        isinstance(layer, nn.Flatten | nn.Identity | nn.LeakyReLU) or type(layer) is nn.Linear
        for layer in module.layers
    )
    if not is_unnormalized or module.logit.generators is not None:
        return None
    return Discriminator(net, module)
