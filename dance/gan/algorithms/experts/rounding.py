"""Quantization of a generator's weights to an integer codec that preserves its samples.

Rounded one by one, the weights of a layer change its output by the sum of all errors. Here they are
rounded a column at a time, and the columns that are left make up for the error as well as they can (Frantar
et al. 2023, GPTQ, after Hassibi and Stork 1992):

    error of a layer   sum over outputs of (q - w)^T H (q - w),   H = mean of x x^T over its inputs x
    column j           q_j = the nearest step;   w_k -= (w_j - q_j) U_jk / U_jj for k > j,   U^T U = H^-1

The difference to weights that the receiver has is rounded. Each value then lies on a level of the codec.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.codecs import Codec
from dance.codecs.dense import Int2, Int4, Int8
from dance.gan.models import FlatModule

_IMAGES, _PAINTINGS = 4000, 128
_PATCHES = 4096  # of a convolution's input, at most
# Added to the diagonal of H, as a part of its mean: inputs that are always 0 have no H^-1.
_DAMPING = 0.01

Paint = Callable[[Tensor], Tensor]  # from noise to images


def rounded(
    net: FlatModule, known: Tensor, codec: Codec, latent: int, seed: int, paint: Paint | None = None
) -> Tensor:
    """Returns the difference of a generator's weights to `known`, on the levels of `codec` if it has any.

    GPTQ is applied to linear layers, or to convolutions if `paint` is given, which runs a painter. Other
    weights are left to the codec. The net's weights are modified in place.
    """
    change = net.theta - known
    if not isinstance(codec, Int2 | Int4 | Int8) or not bool(torch.isfinite(change).all()):
        return change
    count, kind = (_IMAGES, nn.Linear) if paint is None else (_PAINTINGS, nn.Conv2d)
    noise = torch.randn(count, latent, generator=torch.Generator().manual_seed(seed)).to(change.device)
    steps, largest = _steps(change, codec)
    views = [net.parts(flat) for flat in (change, steps, largest)]
    for name, layer in net.module.named_modules():
        if type(layer) is not kind or not isinstance(layer, nn.Linear | nn.Conv2d):
            continue
        names = [f"{name}.weight"] if layer.bias is None else [f"{name}.weight", f"{name}.bias"]
        if not views[0].keys() >= {*names}:  # frozen, shared with another layer, or computed
            continue
        inputs = _inputs(paint or net.module, layer, noise)
        own = [torch.cat([view[each].view(len(layer.weight), -1) for each in names], 1) for view in views]
        wanted, step, pinned = own
        found = _by_columns(wanted, step, pinned, inputs[:, : wanted.shape[1]], codec.levels)
        sizes = [layer.weight[0].numel(), 1][: len(names)]
        for each, columns in zip(names, torch.split(found, sizes, 1), strict=True):
            views[0][each].copy_(columns.reshape(views[0][each].shape))
        with torch.no_grad():
            net.theta.copy_(known + change)  # the next layer sees the outputs of the rounded ones
    return change


def _steps(change: Tensor, codec: Int2 | Int4 | Int8) -> tuple[Tensor, Tensor]:
    """Returns each value's quantization step, and whether it is the largest of its block.

    The largest value sets the block's scale, and so must not change.
    """
    size = change.abs()
    most = torch.cat([block.amax().expand(len(block)) for block in torch.split(size, codec.block)])
    return (most / codec.levels).clamp(min=torch.finfo(torch.float32).tiny), size == most


@torch.no_grad()
def _inputs(module: Paint, layer: nn.Linear | nn.Conv2d, noise: Tensor) -> Tensor:
    """Returns the layer's inputs while the module samples images, a row for each output, and a 1."""
    given: list[Tensor] = []
    hook = layer.register_forward_pre_hook(lambda _, inputs: given.append(_rows(layer, inputs[0])))
    for part in torch.split(noise, 500):
        module(part)
    hook.remove()
    rows = torch.cat(given) if given else noise.new_zeros(1, layer.weight[0].numel())
    return torch.cat([rows, rows.new_ones(len(rows), 1)], 1)


def _rows(layer: nn.Linear | nn.Conv2d, inputs: Tensor) -> Tensor:
    if isinstance(layer, nn.Linear):
        return inputs.flatten(0, -2)
    random, (height, width) = torch.Generator().manual_seed(0), layer.kernel_size
    patches = (F.unfold(x[None], (height, width), padding=(height // 2, width // 2))[0].T for x in inputs)
    return torch.cat(
        [x[torch.randperm(len(x), generator=random)[: _PATCHES // len(inputs)]] for x in patches]
    )


def _by_columns(wanted: Tensor, steps: Tensor, largest: Tensor, inputs: Tensor, levels: int) -> Tensor:
    """Returns a matrix (out, in) like `wanted` of integer multiples of `steps`, up to `levels`."""
    moment = (inputs.T @ inputs).double() / len(inputs)
    moment.diagonal().add_(_DAMPING * moment.diagonal().mean() + torch.finfo(torch.float32).tiny)
    # The largest inputs first, whose errors the others can still make up for.
    order = moment.diagonal().argsort(descending=True, stable=True)
    inverse = torch.cholesky_inverse(torch.linalg.cholesky(moment[order][:, order]))
    upper = torch.linalg.cholesky(inverse, upper=True)
    left, found = wanted.double()[:, order], torch.empty_like(wanted)
    for j, column in enumerate(order.tolist()):
        step = steps[:, column].double()
        nearest = (left[:, j] / step).round().clamp(-levels, levels) * step
        found[:, column] = torch.where(largest[:, column], wanted[:, column], nearest.float())
        error = (left[:, j] - found[:, column]) / upper[j, j]
        left[:, j + 1 :].addr_(error, upper[j, j + 1 :], alpha=-1)
    return found
