"""Finds the layers of a discriminator for which offsets come too late."""

from __future__ import annotations

from torch import nn


def find_layers_before_head(module: nn.Module) -> list[nn.Module]:
    """Returns the BatchNorm1d layers that may feed a linear head of ``module``.

    Such a layer has no positions to average over, and no hidden layer after it. So the differences between
    the sites' means go straight into the scores, and change as fast as the players do.

    A head is the last linear layer, or any with one output. The order of the calls is unknown before the
    first batch, so every BatchNorm1d with the width of a head's input counts.
    """
    linears = [layer for layer in module.modules() if isinstance(layer, nn.Linear)]
    widths = {layer.in_features for layer in linears if layer is linears[-1] or layer.out_features == 1}
    norms = [layer for layer in module.modules() if isinstance(layer, nn.BatchNorm1d)]
    return [norm for norm in norms if norm.num_features in widths]
