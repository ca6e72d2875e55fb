"""Quantization of a generator's weights to an integer codec that preserves its samples.

Rounded one by one, the weights of a layer change its output by the sum of all errors. Here they are
rounded a column at a time, and the columns that are left make up for the error as well as they can (Frantar
et al. 2023, GPTQ, after Hassibi and Stork 1992):

    error of a layer   sum over outputs of (q - w)^T H (q - w),   H = mean of x x^T over its inputs x
    column j           q_j = the nearest step;   w_k -= (w_j - q_j) U_jk / U_jj for k > j,   U^T U = H^-1

The difference to weights that the receiver has is rounded. Each value then lies on a level of the codec.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.codecs import Codec
from dance.codecs.dense import Int2, Int4, Int8
from dance.gan.builtin.models.weights import load_weights, read_weights, split_weights

# The number of samples from which H is estimated, for a painter and for other generators.
_NUM_PAINTINGS = 128
_NUM_IMAGES = 4000
_BATCH_SIZE = 500
_MAX_PATCHES = 4096  # of a convolution's input, at most
# Added to the diagonal of H, as a part of its mean: inputs that are always 0 have no H^-1.
_DAMPING = 0.01

Paint = Callable[[Tensor], Tensor]  # from noise to images


def quantize_delta(
    net: nn.Module, base_theta: Tensor, codec: Codec, latent: int, seed: int, paint: Paint | None = None
) -> Tensor:
    """Returns a generator's weights minus `base_theta`, on the levels of `codec` if it has any.

    GPTQ is applied to linear layers, or to convolutions if `paint` is given, which runs a painter. Other
    weights are left to the codec. The net's weights are modified in place.
    """
    delta = read_weights(net) - base_theta
    if not isinstance(codec, Int2 | Int4 | Int8) or not bool(torch.isfinite(delta).all()):
        return delta
    num_images = _NUM_IMAGES if paint is None else _NUM_PAINTINGS
    layer_type = nn.Linear if paint is None else nn.Conv2d
    noise = torch.randn(num_images, latent, generator=torch.Generator().manual_seed(seed)).to(delta.device)
    steps, is_pinned = _quantization_steps(delta, codec)
    delta_views = split_weights(net, delta)
    step_views = split_weights(net, steps)
    pin_views = split_weights(net, is_pinned)
    for layer_name, layer in net.named_modules():
        if type(layer) is not layer_type:
            continue
        assert isinstance(layer, nn.Linear | nn.Conv2d)
        names = [f"{layer_name}.weight"]
        if layer.bias is not None:
            names.append(f"{layer_name}.bias")
        if not all(name in delta_views for name in names):  # frozen, shared with another layer, or computed
            continue
        matrix = _join_columns(delta_views, names)
        inputs = _record_inputs(paint or net, layer, noise)
        inputs = inputs[:, : matrix.shape[1]]  # without a bias, this drops the column of ones
        matrix = _round_columns(
            matrix, _join_columns(step_views, names), _join_columns(pin_views, names), inputs, codec.levels
        )
        _store_columns(matrix, [delta_views[name] for name in names])
        load_weights(net, base_theta + delta)  # the next layer sees the outputs of the rounded ones
    return delta


def _join_columns(params: Mapping[str, Tensor], names: Sequence[str]) -> Tensor:
    """Returns a layer's weight and bias side by side, as a matrix with a row per output."""
    return torch.cat([params[name].view(len(params[name]), -1) for name in names], 1)


def _store_columns(matrix: Tensor, params: Sequence[Tensor]) -> None:
    """Copies a matrix of `_join_columns` back into the layer's weight and bias."""
    widths = [param[0].numel() for param in params]
    for param, columns in zip(params, torch.split(matrix, widths, 1), strict=True):
        param.copy_(columns.reshape(param.shape))


def _quantization_steps(delta: Tensor, codec: Int2 | Int4 | Int8) -> tuple[Tensor, Tensor]:
    """Returns each value's quantization step, and whether it is the largest of its block.

    The largest value sets the block's scale, so it is pinned: it must not change.
    """
    magnitudes = delta.abs()
    blocks = torch.split(magnitudes, codec.block)
    block_maxima = torch.cat([block.amax().expand(len(block)) for block in blocks])
    steps = (block_maxima / codec.levels).clamp(min=torch.finfo(torch.float32).tiny)
    return steps, magnitudes == block_maxima


@torch.no_grad()
def _record_inputs(module: Paint, layer: nn.Linear | nn.Conv2d, noise: Tensor) -> Tensor:
    """Returns the layer's inputs as rows while the module samples, with a column of ones for the bias."""
    recordings: list[Tensor] = []
    hook = layer.register_forward_pre_hook(lambda _, inputs: recordings.append(_as_rows(layer, inputs[0])))
    for batch in torch.split(noise, _BATCH_SIZE):
        module(batch)
    hook.remove()
    rows = torch.cat(recordings) if recordings else noise.new_zeros(1, layer.weight[0].numel())
    return torch.cat([rows, rows.new_ones(len(rows), 1)], 1)


def _as_rows(layer: nn.Linear | nn.Conv2d, inputs: Tensor) -> Tensor:
    """Returns the vectors that a layer multiplies by its weights; for a convolution, random patches."""
    if isinstance(layer, nn.Linear):
        return inputs.flatten(0, -2)
    rng = torch.Generator().manual_seed(0)
    height, width = layer.kernel_size
    patches_per_image = _MAX_PATCHES // len(inputs)
    rows = []
    for image in inputs:
        patches = F.unfold(image[None], (height, width), padding=(height // 2, width // 2))[0].T
        order = torch.randperm(len(patches), generator=rng)
        rows.append(patches[order[:patches_per_image]])
    return torch.cat(rows)


def _round_columns(matrix: Tensor, steps: Tensor, is_pinned: Tensor, inputs: Tensor, levels: int) -> Tensor:
    """Rounds a matrix (out, in) to at most `levels` multiples of `steps`, by the module's formulas."""
    hessian = (inputs.T @ inputs).double() / len(inputs)
    hessian.diagonal().add_(_DAMPING * hessian.diagonal().mean() + torch.finfo(torch.float32).tiny)
    # The largest inputs first, whose errors the others can still make up for.
    order = hessian.diagonal().argsort(descending=True, stable=True)
    inverse = torch.cholesky_inverse(torch.linalg.cholesky(hessian[order][:, order]))
    cholesky_factor = torch.linalg.cholesky(inverse, upper=True)
    targets = matrix.double()[:, order]
    rounded_matrix = torch.empty_like(matrix)
    for j, column in enumerate(order.tolist()):
        step = steps[:, column].double()
        nearest_level = (targets[:, j] / step).round().clamp(-levels, levels) * step
        rounded_matrix[:, column] = torch.where(
            is_pinned[:, column], matrix[:, column], nearest_level.float()
        )
        error = (targets[:, j] - rounded_matrix[:, column]) / cholesky_factor[j, j]
        targets[:, j + 1 :].addr_(error, cholesky_factor[j, j + 1 :], alpha=-1)
    return rounded_matrix
