"""The discriminators of one process: computed one by one, or stacked, as one network with a row for each.

Results of a stack agree with those of `DNode` up to rounding: matrix products of many nodes are summed in
another order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.functional import linear
from torch.overrides import TorchFunctionMode

from dance.gan.config import RunConfig
from dance.gan.config.simulation import FEEDBACK, UPDATE
from dance.gan.models.losses import gradient_penalty, r1_penalty
from dance.gan.nodes.network import Network
from dance.gan.nodes.node import DNode
from dance.gan.nodes.optimizers import Adam, BlockAdam, Optimizer, Rates, Sgd, decayed, is_sudden

# Nodes per chunk: their parameters and gradients stay in cache from the backward pass to the step, and
# autograd's temporaries are small enough for the allocator to reuse.
_CHUNK = 8


class DiscriminatorGroup:
    """The D-Nodes of this process, and the clocks that their computing is charged to.

    Create it before keeping any reference to the nodes' parameters: a stack moves them to its own memory.
    """

    def __init__(self, config: RunConfig, network: Network, nodes: Mapping[int, DNode]) -> None:
        self.network = network
        self.nodes = dict(nodes)
        # Convolutions, with separate weights for each node, were not tried.
        stacks = (config.discriminator or config.model) == "mlp" and not config.drawn_shares
        stacks = stacks and not config.augment and not config.mirror
        wanted = config.stack == "on" or (config.stack == "auto" and stacks)
        self.stack = StackedNodes(list(nodes.values())) if wanted and len(nodes) > 1 else None

    def update(self, round_index: int, fakes: Mapping[int, Tensor]) -> None:
        """Takes the local steps of a round, each node's against its own fakes."""
        if self.stack is not None:
            with self.network.computing(*self.nodes, share=UPDATE):
                self.stack.local_update(round_index, fakes)
            return
        for node, d in self.nodes.items():
            with self.network.computing(node, share=UPDATE):
                d.local_update(round_index, fakes[node])

    def feedback(self, images: Mapping[int, Sequence[Tensor]]) -> dict[int, list[Tensor]]:
        """Returns each node's gradients (`DNode.feedback`) at each of its batches, equally many for each."""
        if self.stack is not None:
            with self.network.computing(*self.nodes, share=FEEDBACK):
                places = range(len(next(iter(images.values()))))
                found = [self.stack.feedback({n: images[n][place] for n in images}) for place in places]
            return {node: [gradients[node] for gradients in found] for node in images}
        answers = {}
        for node, batches in images.items():
            with self.network.computing(node, share=FEEDBACK):
                answers[node] = [self.nodes[node].feedback(batch) for batch in batches]
        return answers


class _WeightsFirst(TorchFunctionMode):
    """Linear layers as (W x^T)^T: gradients of W then have the layout of W, and the optimizer copies nothing.

    The other way round torch's batched product gives it transposed (that of a single layer does not).
    """

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is linear and not kwargs and args[0].dim() == 2:
            images, weight, *rest = args
            product = torch.mm(weight, images.t())
            bias = rest[0] if rest else None
            return (product if bias is None else product + bias.unsqueeze(1)).t()
        return func(*args, **(kwargs or {}))


class StackedNodes:
    """D-Nodes of one process, whose networks have one architecture, as one network: all compute together.

    Each node keeps its state; its parameters become a row of `theta` (N, P). Raises ValueError for a network
    that `vmap` cannot batch.
    """

    def __init__(self, nodes: Sequence[DNode]) -> None:
        self.nodes = list(nodes)
        self.module: nn.Module = nodes[0].net.module
        self.shapes = {name: value.shape for name, value in sorted(self.module.named_parameters())}
        self.theta = torch.stack([d.net.theta for d in nodes])
        for d, row in zip(nodes, self.theta, strict=True):
            d.net.move_to(row)
        self.optimizer = StackedOptimizer([d.optimizer for d in nodes])
        try:
            with torch.no_grad():
                self._logits(self._parameters(0, 1), nodes[0].batches.batch(0)[None])
        except (RuntimeError, TypeError) as error:
            name = type(self.module).__name__
            raise ValueError(f"stack: {name} cannot be batched ({error}); use --stack off") from error

    def _parameters(self, first: int, end: int) -> dict[str, Tensor]:
        """Returns views of rows `first` to `end`, each (n, *shape), as leaves that require a gradient."""
        parts = torch.split(self.theta[first:end], [shape.numel() for shape in self.shapes.values()], 1)
        return {
            name: part.view(end - first, *shape).detach().requires_grad_(True)
            for (name, shape), part in zip(self.shapes.items(), parts, strict=True)
        }

    def _logits(self, parameters: Mapping[str, Tensor], images: Tensor) -> Tensor:
        """Images (n, b, c, h, w) -> logits (n, b, 1), row k through parameters k."""

        def of_one(own: dict[str, Tensor], batch: Tensor) -> Any:
            with _WeightsFirst():
                return functional_call(self.module, own, (batch,))

        logits: Tensor = vmap(of_one)(dict(parameters), images)
        return logits

    def local_update(self, round_index: int, fakes: Mapping[int, Tensor]) -> None:
        """Calls `DNode.local_update` for every node, with its entry of `fakes`, all of one shape."""
        for first in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[first : first + _CHUNK]
            stacked = torch.stack([fakes[d.node] for d in nodes]).to(self.theta.device)
            for step in range(nodes[0].local_steps):
                self._step(nodes, first, (round_index, step), stacked)

    def _step(self, nodes: Sequence[DNode], first: int, when: tuple[int, int], fakes: Tensor) -> None:
        (round_index, step), like = when, nodes[0]
        number = round_index * like.local_steps + step
        reals = torch.stack([d.batches.batch(number) for d in nodes])
        parameters = self._parameters(first, first + len(nodes))
        logits = self._logits(parameters, torch.cat([reals, fakes], 1))
        real_logits, fake_logits = torch.split(logits, [reals.shape[1], fakes.shape[1]], 1)
        loss = vmap(like.loss.real)(real_logits) + vmap(like.loss.fake)(fake_logits)
        for d, value in zip(nodes, loss.tolist(), strict=True):
            d.d_loss = value
        total = loss.sum()
        # Penalties are means over the images of all nodes, and every node has equally many.
        discriminate = partial(self._flat, parameters)
        if like.r1 and round_index % like.r1_every == 0:
            penalty = r1_penalty(discriminate, reals.flatten(0, 1))
            total = total + len(nodes) * like.r1 * like.r1_every * penalty
        if like.gradient_penalty:
            pairs = reals[:, torch.arange(fakes.shape[1]) % reals.shape[1]].flatten(0, 1)
            mix = torch.cat([d.mix(number, fakes.shape[1]) for d in nodes])
            penalty = gradient_penalty(discriminate, pairs, fakes.flatten(0, 1), mix)
            total = total + len(nodes) * like.gradient_penalty * penalty
        gradients = torch.autograd.grad(total, list(parameters.values()))
        scale = decayed(round_index, like.config.d_decay_rounds)
        self.optimizer.step(self.theta, first, gradients, scale)

    def _flat(self, parameters: Mapping[str, Tensor], images: Tensor) -> Tensor:
        """Images (n * b, c, h, w), by node -> logits (n * b, 1)."""
        num_nodes = len(next(iter(parameters.values())))
        return self._logits(parameters, images.view(num_nodes, -1, *images.shape[1:])).flatten(0, 1)

    def feedback(self, images: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Returns `DNode.feedback` of every node at its entry of `images`, all of one shape."""
        found: dict[int, Tensor] = {}
        for first in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[first : first + _CHUNK]
            parameters = self._parameters(first, first + len(nodes))
            points = torch.stack([images[d.node] for d in nodes]).to(self.theta.device).requires_grad_(True)
            loss = vmap(nodes[0].loss.generator)(self._logits(parameters, points))
            (gradients,) = torch.autograd.grad(loss.sum(), points)
            for d, value, gradient in zip(nodes, loss.tolist(), gradients, strict=True):
                d.g_loss = value / len(gradient)
                found[d.node] = gradient
        return found


class StackedOptimizer:
    """Steps like several optimizers of one kind, up to rounding.

    A node keeps its own optimizer, whose state becomes a row here: both read and write the same numbers.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        kinds = {type(optimizer) for optimizer in optimizers}
        if len(kinds) > 1 or not kinds <= _STEPS.keys():
            names = sorted(kind.__name__ for kind in kinds)
            raise ValueError(f"stack: cannot step {names} together; use --stack off")
        self.rates = optimizers[0].rates
        self._step = _STEPS[kinds.pop()]
        states = [optimizer.state_dict() for optimizer in optimizers]
        self._rows = {name: torch.stack([state[name] for state in states]) for name in states[0]}
        for k, optimizer in enumerate(optimizers):
            optimizer.move_to({name: matrix[k] for name, matrix in self._rows.items()})

    def step(self, theta: Tensor, first: int, gradients: Sequence[Tensor], scale: float = 1.0) -> None:
        """Moves rows `first` to `first + n` of theta (N, P), in place, along the gradient of each tensor.

        A gradient has shape (n, ...), tensors being in the order of their elements in a row.
        """
        rows = slice(first, first + len(gradients[0]))
        flat = [gradient.flatten(1) for gradient in gradients]
        state = {name: matrix[rows] for name, matrix in self._rows.items()}
        counts = state.get("counts", state.get("count"))
        if counts is None or (counts == counts[0]).all():
            self._step(self.rates, state, theta[rows], flat, scale)
            return
        for k in range(len(counts)):  # only some were reset, as by a swap of MD-GAN
            self.step(theta, first + k, [gradient[k : k + 1] for gradient in gradients], scale)


State = dict[str, Tensor]


def _columns(gradients: Sequence[Tensor], *matrices: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Returns each gradient with its columns of the matrices."""
    sizes = [gradient.shape[1] for gradient in gradients]
    return zip(gradients, *(torch.split(matrix, sizes, 1) for matrix in matrices), strict=True)


def _block_adam(rates: Rates, state: State, theta: Tensor, gradients: Sequence[Tensor], scale: float) -> None:
    counts, squares, v = state["counts"], state["squares"], state["v"]
    counts += torch.tensor([1, 0, 1])
    num_steps, num_rounds, in_round = counts[0].tolist()
    squares += torch.stack([torch.linalg.vector_norm(g, dim=1).square() / g.shape[1] for g in gradients], 1)
    # In round 0, and where gradients grow suddenly, a node's own squares count at once, as in `BlockAdam`.
    vhat = squares / in_round
    if num_rounds:
        own = (rates.beta2 * v + (1 - rates.beta2) * vhat) / (1 - rates.beta2 ** (num_rounds + 1))
        lagged = v / (1 - rates.beta2**num_rounds)
        vhat = torch.where(is_sudden(vhat, lagged, rates), own, lagged)
    scales = scale * rates.learning_rate / (1 - rates.beta1**num_steps) / (vhat.sqrt() + rates.epsilon)
    for (g, part, m), factor in zip(_columns(gradients, theta, state["m"]), scales.T, strict=True):
        moment = m.mul_(rates.beta1).add_(g, alpha=1 - rates.beta1) if rates.beta1 else g
        part.addcmul_(moment, factor[:, None], value=-1)


def _adam(rates: Rates, state: State, theta: Tensor, gradients: Sequence[Tensor], scale: float) -> None:
    state["count"] += 1
    num_steps = int(state["count"][0])
    for g, part, m, v in _columns(gradients, theta, state["m"], state["v"]):
        m.mul_(rates.beta1).add_(g, alpha=1 - rates.beta1)
        v.mul_(rates.beta2).addcmul_(g, g, value=1 - rates.beta2)
        root = v.sqrt().div_(math.sqrt(1 - rates.beta2**num_steps)).add_(rates.epsilon)
        part.addcdiv_(m, root, value=-scale * rates.learning_rate / (1 - rates.beta1**num_steps))


def _sgd(rates: Rates, state: State, theta: Tensor, gradients: Sequence[Tensor], scale: float) -> None:
    for g, part, m in _columns(gradients, theta, state["m"]):
        m.mul_(rates.beta1).add_(g)
        part.sub_(m, alpha=scale * rates.learning_rate)


_STEPS: dict[type[Optimizer], Callable[[Rates, State, Tensor, Sequence[Tensor], float], None]] = {
    BlockAdam: _block_adam,
    Adam: _adam,
    Sgd: _sgd,
}
