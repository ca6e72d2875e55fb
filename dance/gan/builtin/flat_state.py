"""A node's state as named tensors with flat weights: the form of finished generators and of experts' files.

w, g_state.*, sketch.NODE.*   the generator's weights, its other tensors, and a painter's Gaussians
ema.average, ema.rounds       the moving average
theta, d_state.*              the discriminator
g_solver.*, d_solver.*        the moments `m` and `v`, Muon's `momentum`, and the `count` of steps
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from dance.gan.builtin.d_node import DNode
from dance.gan.builtin.models.state import (
    D_STATE,
    G_STATE,
    SKETCHES,
    add_prefix,
    flatten_fits,
    strip_prefix,
    unflatten_fits,
)
from dance.gan.builtin.models.weights import (
    flatten,
    list_trained,
    load_weights,
    read_untrained,
    read_weights,
    split_weights,
)
from dance.gan.builtin.optimizers import MatrixMuon
from dance.gan.builtin.step import GNode


def pack_generator(g_node: GNode) -> dict[str, Tensor]:
    """Returns the tensors of a `FinishedGenerator`."""
    return {
        "w": read_weights(g_node.generator),
        "ema.average": flatten(g_node.average.weights),
        "ema.rounds": torch.tensor([g_node.average.rounds]),
        **add_prefix(G_STATE, read_untrained(g_node.generator)),
        **flatten_fits(SKETCHES, g_node.fits),
    }


def pack_gan(g_node: GNode, d_node: DNode) -> dict[str, Tensor]:
    """Returns all that a node with one generator needs to resume."""
    return {
        **pack_generator(g_node),
        "theta": read_weights(d_node.discriminator),
        **add_prefix(D_STATE, read_untrained(d_node.discriminator)),
        **add_prefix("g_solver.", _pack_optimizer(g_node.optimizer, g_node.generator)),
        **add_prefix("d_solver.", _pack_optimizer(d_node.optimizer, d_node.discriminator)),
    }


def load_generator(g_node: GNode, state: Mapping[str, Tensor]) -> None:
    """Loads weights, average and optimizer."""
    load_weights(g_node.generator, state["w"], strip_prefix(G_STATE, state))
    load_optimizer(g_node.optimizer, g_node.generator, strip_prefix("g_solver.", state))
    average = list(split_weights(g_node.generator, state["ema.average"]).values())
    fits = unflatten_fits(SKETCHES, state)
    g_node.load_state_dict({"weights": average, "rounds": state["ema.rounds"], "fits": fits})


def load_discriminator(d_node: DNode, state: Mapping[str, Tensor]) -> None:
    """Loads weights and optimizer."""
    load_weights(d_node.discriminator, state["theta"], strip_prefix(D_STATE, state))
    load_optimizer(d_node.optimizer, d_node.discriminator, strip_prefix("d_solver.", state))


def _name_moments(optimizer: Optimizer, parameter: Tensor) -> dict[str, str]:
    """Returns the stored name of each moment that the optimizer has for a parameter."""
    if isinstance(optimizer, SGD):
        return {"momentum_buffer": "m"}
    if isinstance(optimizer, MatrixMuon) and optimizer.has_only_momentum(parameter):
        return {"exp_avg": "momentum"}
    return {"exp_avg": "m", "exp_avg_sq": "v"}


def _pack_optimizer(optimizer: Optimizer, network: nn.Module) -> dict[str, Tensor]:
    vectors: dict[str, Tensor] = {}
    count = 0
    for name, parameter in list_trained(network).items():
        state = optimizer.state.get(parameter, {})
        count = max(count, int(state.get("step", 0)))
        for moment, key in _name_moments(optimizer, parameter).items():
            if key not in vectors:
                vectors[key] = read_weights(network).zero_()
            if state.get(moment) is not None:
                split_weights(network, vectors[key])[name].copy_(state[moment])
    return {**vectors, "count": torch.tensor([count])}


def load_optimizer(optimizer: Optimizer, network: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Loads the moments of the parameters of ``network``, which may be a part of the optimizer's."""
    parts = {key: split_weights(network, state[key]) for key in state.keys() & {"m", "v", "momentum"}}
    for name, parameter in list_trained(network).items():
        names = _name_moments(optimizer, parameter)
        moments = {moment: parts[key][name].to(parameter.device, copy=True) for moment, key in names.items()}
        if "exp_avg_sq" in moments:
            device = (
                "cpu" if isinstance(optimizer, MatrixMuon) else parameter.device
            )  # fused Adam counts there
            # The layers that a growing network has not reached have taken no step.
            count = state["count"] if moments["exp_avg_sq"].any() else 0
            moments["step"] = torch.tensor(float(count), device=device)
        optimizer.state[parameter] = moments
