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
from dance.distributed.execution import submit
from dance.distributed.request import Request, one_bundle
from dance.distributed.staging import working_device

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

    Call it at all ranks at the end of training, when they have the same model. ``features`` (examples,
    in_features) are the layer's inputs for a few thousand of this rank's examples, and ``labels`` their
    classes. The layer is updated in place and ends bit-identical at all ranks. The call sends ``inputs ** 2 /
    2`` elements of 16 bits once, and ``inputs * classes`` elements in ``codec`` per step.
    """
    _check(layer, features, labels, steps)

    def mean(rows: Tensor, chosen: str | Codec) -> Tensor:
        found = rows[0].clone()
        inputs = [one_bundle(found, chosen, None)]
        submit(Request(collective="all_reduce", inputs=inputs, op=dist.ReduceOp.AVG, two_hops=True), group)
        return found

    with torch.no_grad():
        weight, inputs = layer.weight.float(), features.float()
        if layer.bias is not None:
            weight = torch.cat([weight, layer.bias[:, None].float()], 1)
            inputs = torch.cat([inputs, inputs.new_ones(len(inputs), 1)], 1)
        found = fitted(weight, [(inputs, labels)], mean, steps, codec)
        found = found.to(working_device(found.device)).contiguous()
        # Eigenvectors are rounded differently on different machines.
        dist.broadcast(found, dist.get_global_rank(group, 0) if group else 0, group)
        layer.weight.copy_(found[:, : layer.in_features])
        if layer.bias is not None:
            layer.bias.copy_(found[:, -1])


def fitted(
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
    classes, width = weight.shape
    sums = torch.stack([torch.cat([x.new_tensor([len(x)]), x.square().sum(0)]) for x, _ in examples])
    count, squares = mean(sums, "none").tensor_split([1])
    count = count.clamp(min=1.0)
    size = torch.where(squares > 0.0, squares / count, 1.0).sqrt()
    scaled = [(x / size, one_hot(labels, classes).to(x.dtype)) for x, labels in examples]
    pairs = torch.triu_indices(width, width, 1, device=weight.device).unbind()
    fine = "none" if dance.codec(codec).name == "none" else "fp16"
    correlations = torch.eye(width, device=weight.device)
    correlations[pairs] = mean(torch.stack([(x.T @ x)[pairs] for x, _ in scaled]) / count, fine)
    variances, axes = torch.linalg.eigh(correlations, UPLO="U")
    # Gradients are whitened before they are sent, so that quantization error weighs equally on all axes.
    whiten = axes / (variances.clamp(min=0.0) + _RIDGE).sqrt() @ axes.T
    now = before = weight * size
    for step in range(steps):
        ahead = now + step / (step + 3) * (now - before)
        gradients = torch.stack([((x @ ahead.T).softmax(1) - y).T @ x @ whiten for x, y in scaled])
        gradient = mean(gradients.flatten(1) / count, codec).view_as(weight)
        before, now = now, ahead - 2.0 * gradient @ whiten
    return now / size


def _check(layer: nn.Linear, features: Tensor, labels: Tensor, steps: int) -> None:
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
        raise ValueError(f"fit_classifier: expected classes below {layer.out_features}")
    if steps < 1:
        raise ValueError(f"fit_classifier: expected steps of at least 1, got {steps}")
