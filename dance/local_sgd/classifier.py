"""Fits the last layer of a classifier to the examples of all ranks, by sending a few kilobytes.

Ranks that lack some classes forget them between two messages, mostly in the last layer. Its loss is convex,
and a step needs only small sums over the examples.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import one_hot

import dance
from dance.codecs import Codec
from dance.distributed.devices.staging import working_device
from dance.distributed.engine.bypass import bypass
from dance.distributed.engine.execution import submit
from dance.distributed.engine.request import Request, make_bundle

_RIDGE = 1e-3  # added to the eigenvalues of the correlations, whose mean is 1


def fit_classifier(
    layer: nn.Linear,
    features: Tensor,
    labels: Tensor,
    *,
    steps: int = 10,
    codec: str | Codec = "int8",
    group: dist.ProcessGroup | None = None,
) -> None:
    """Fits the last layer of a classifier to the examples of all ranks, with softmax and cross entropy.

    Call it at all ranks at the end of training, when they have the same model. The call sends
    ``inputs ** 2 / 2`` elements of 16 bits once, and ``inputs * classes`` elements per step.

    Args:
        layer: It is updated in place, and ends bit-identical at all ranks.
        features: The layer's inputs (examples, in_features) for a few thousand of this rank's examples.
        labels: Their classes.
        steps: The number of gradient steps.
        codec: The codec of their gradients.
        group: The process group; None for the default one.

    Raises:
        ValueError: If the shapes or the classes do not fit the layer.
    """
    _check_arguments(layer, features, labels, steps)

    def average_over_ranks(rows: Tensor, row_codec: str | Codec) -> Tensor:
        """Returns the mean over all ranks; ``rows`` has one row, since this process is one worker."""
        vector = rows[0].clone()
        bundles = [make_bundle(vector, row_codec, key=None)]
        # This blocks, and averages in place. With two hops each rank sums one shard for all, so that its
        # traffic does not grow with the number of ranks.
        submit(Request(collective="all_reduce", inputs=bundles, op=dist.ReduceOp.AVG, two_hops=True), group)
        return vector

    with torch.no_grad():
        weight = layer.weight.float()
        inputs = features.float()
        if layer.bias is not None:  # the weight of a constant input
            weight = torch.cat([weight, layer.bias[:, None].float()], 1)
            inputs = torch.cat([inputs, inputs.new_ones(len(inputs), 1)], 1)
        weight = fit_weight(weight, [(inputs, labels.long())], average_over_ranks, steps, codec)
        weight = weight.to(working_device(weight.device)).contiguous()  # to the CPU, unless it is on CUDA
        # Eigenvectors are rounded differently on different machines.
        with bypass():  # dance must not intercept this collective
            dist.broadcast(weight, group=group, group_src=0)
        layer.weight.copy_(weight[:, : layer.in_features])
        if layer.bias is not None:
            layer.bias.copy_(weight[:, -1])


def fit_weight(
    weight: Tensor,
    examples: Sequence[tuple[Tensor, Tensor]],
    mean: Callable[[Tensor, str | Codec], Tensor],
    steps: int,
    codec: str | Codec = "int8",
) -> Tensor:
    """Returns the ``weight`` (classes, inputs) after accelerated steps on the loss over all workers.

    ``examples`` are the inputs and labels of each worker in this process. ``mean(rows, codec)`` is given a
    vector for each of them and returns the mean over all workers.

    For each class the Hessian is at most half of the inputs' second moments (Boehning 1992), so steps of
    twice their inverse do not overshoot.
    """
    num_classes, width = weight.shape

    # Scale each input to a root mean square of 1.
    sums = []
    for features, _ in examples:
        count = features.new_tensor([len(features)])
        sums.append(torch.cat([count, features.square().sum(0)]))
    mean_sums = mean(torch.stack(sums), "none")
    num_examples = mean_sums[:1].clamp(min=1.0)
    squares = mean_sums[1:]
    scale = torch.where(squares > 0.0, squares / num_examples, 1.0).sqrt()
    inputs = [features / scale for features, _ in examples]
    targets = [one_hot(labels, num_classes).to(features.dtype) for features, labels in examples]

    # Gradients are whitened before they are sent, so that quantization error weighs equally on all axes.
    upper_triangle = torch.triu_indices(width, width, 1, device=weight.device).unbind()
    products = torch.stack([(features.T @ features)[upper_triangle] for features in inputs])
    fine_codec = "none" if dance.codec(codec).name == "none" else "fp16"
    correlations = torch.eye(width, device=weight.device)
    correlations[upper_triangle] = mean(products / num_examples, fine_codec)
    variances, axes = torch.linalg.eigh(correlations, UPLO="U")
    deviations = (variances.clamp(min=0.0) + _RIDGE).sqrt()
    whitening = (axes / deviations) @ axes.T

    # Nesterov's accelerated gradient descent.
    weight = weight * scale
    previous_weight = weight
    for step in range(steps):
        momentum = step / (step + 3)
        lookahead = weight + momentum * (weight - previous_weight)
        grads = []
        for features, target in zip(inputs, targets, strict=True):
            errors = (features @ lookahead.T).softmax(1) - target
            grads.append(errors.T @ features @ whitening)
        grad = mean(torch.stack(grads).flatten(1) / num_examples, codec).view_as(weight)
        previous_weight = weight
        weight = lookahead - 2.0 * grad @ whitening
    return weight / scale


def _check_arguments(layer: nn.Linear, features: Tensor, labels: Tensor, steps: int) -> None:
    """Raises ValueError unless the examples fit ``layer`` and ``steps`` is positive."""
    if features.ndim != 2 or features.shape[1] != layer.in_features:
        raise ValueError(
            f"fit_classifier: expected features (examples, {layer.in_features}), got {tuple(features.shape)}"
        )
    if labels.shape != features.shape[:1] or labels.is_floating_point():
        raise ValueError(
            f"fit_classifier: expected a class for each of {len(features)} examples, "
            f"got {labels.dtype} of shape {tuple(labels.shape)}"
        )
    if len(labels) and not 0 <= int(labels.min()) <= int(labels.max()) < layer.out_features:
        raise ValueError(
            f"fit_classifier: expected classes below {layer.out_features}, "
            f"got {int(labels.min())} to {int(labels.max())}"
        )
    if steps < 1:
        raise ValueError(f"fit_classifier: expected steps of at least 1, got {steps}")
