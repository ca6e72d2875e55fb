"""The discriminators of one process: computed one by one, or stacked, as one network with a row for each.

Results of a stack agree with those of `DNode` up to rounding: matrix products of many nodes are summed in
another order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.functional import linear
from torch.overrides import TorchFunctionMode

from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.simulation import FEEDBACK, UPDATE
from dance.gan.builtin.models.losses import gradient_penalty, r1_penalty
from dance.gan.builtin.nodes.network import Network
from dance.gan.builtin.nodes.node import DNode
from dance.gan.builtin.nodes.optimizers import compute_lr_scale
from dance.gan.builtin.nodes.stacked_optimizer import StackedOptimizer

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
        self.stack: StackedNodes | None = None
        if len(nodes) > 1 and _should_stack(config):
            self.stack = StackedNodes(list(nodes.values()))

    def update(self, round_index: int, fakes: Mapping[int, Tensor]) -> None:
        """Takes the local steps of a round, each node's against its own fakes."""
        if self.stack is not None:
            with self.network.charge_time(*self.nodes, share=UPDATE):
                self.stack.local_update(round_index, fakes)
            return
        for node, d_node in self.nodes.items():
            with self.network.charge_time(node, share=UPDATE):
                d_node.local_update(round_index, fakes[node])

    def feedback(self, images: Mapping[int, Sequence[Tensor]]) -> dict[int, list[Tensor]]:
        """Returns each node's feedback on each of its batches. All nodes must have equally many batches."""
        grads: dict[int, list[Tensor]] = {node: [] for node in images}
        if self.stack is None:
            for node, batches in images.items():
                with self.network.charge_time(node, share=FEEDBACK):
                    grads[node] = [self.nodes[node].feedback(batch) for batch in batches]
            return grads
        num_batches = len(next(iter(images.values())))
        with self.network.charge_time(*self.nodes, share=FEEDBACK):
            for index in range(num_batches):
                batch_grads = self.stack.feedback({node: images[node][index] for node in images})
                for node in images:
                    grads[node].append(batch_grads[node])
        return grads


def _should_stack(config: RunConfig) -> bool:
    """Returns whether to stack. By default only MLPs without labels and augmentation are stacked."""
    if config.stack != "auto":
        return config.stack == "on"
    # Convolutions, with separate weights for each node, were not tried.
    architecture = config.discriminator or config.model
    return architecture == "mlp" and not (config.drawn_shares or config.augment or config.mirror)


class _WeightsFirst(TorchFunctionMode):
    """Linear layers as (W x^T)^T: gradients of W then have the layout of W, and the optimizer copies nothing.

    The other way round torch's batched product gives it transposed (that of a single layer does not).
    """

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if kwargs:
            return func(*args, **kwargs)
        if func is not linear or args[0].dim() != 2:
            return func(*args)
        inputs, weight = args[:2]
        bias = args[2] if len(args) > 2 else None
        outputs = torch.mm(weight, inputs.t())
        if bias is not None:
            outputs = outputs + bias.unsqueeze(1)
        return outputs.t()


class StackedNodes:
    """D-Nodes of one process, whose networks have one architecture, as one network: all compute together.

    Each node keeps its state; its parameters become a row of `theta` (N, P). Raises ValueError for a network
    that `vmap` cannot batch.
    """

    def __init__(self, nodes: Sequence[DNode]) -> None:
        self.nodes = list(nodes)
        self.module: nn.Module = nodes[0].net.module
        self.shapes = {name: value.shape for name, value in sorted(self.module.named_parameters())}
        self.theta = torch.stack([d_node.net.theta for d_node in nodes])
        for d_node, row in zip(nodes, self.theta, strict=True):
            d_node.net.move_to(row)
        self.optimizer = StackedOptimizer([d_node.optimizer for d_node in nodes])
        try:
            with torch.no_grad():
                self._compute_logits(self._view_parameters(0, 1), nodes[0].batches.batch(0)[None])
        except (RuntimeError, TypeError) as error:
            name = type(self.module).__name__
            raise ValueError(f"stack: {name} cannot be batched ({error}); use --stack off") from error

    def _view_parameters(self, first_row: int, num_rows: int) -> dict[str, Tensor]:
        """Returns the parameters in some rows of `theta`, each (n, *shape), as leaves for autograd."""
        sizes = [shape.numel() for shape in self.shapes.values()]
        blocks = torch.split(self.theta[first_row : first_row + num_rows], sizes, 1)
        parameters = {}
        for (name, shape), block in zip(self.shapes.items(), blocks, strict=True):
            parameters[name] = block.view(num_rows, *shape).detach().requires_grad_(True)
        return parameters

    def _compute_logits(self, parameters: Mapping[str, Tensor], images: Tensor) -> Tensor:
        """Maps images (n, b, c, h, w) to logits (n, b, 1). Row k passes through the parameters of row k."""

        def forward_node(node_parameters: dict[str, Tensor], batch: Tensor) -> Tensor:
            with _WeightsFirst():
                node_logits: Tensor = functional_call(self.module, node_parameters, (batch,))
            return node_logits

        logits: Tensor = vmap(forward_node)(dict(parameters), images)
        return logits

    def _compute_flat_logits(self, parameters: Mapping[str, Tensor], images: Tensor) -> Tensor:
        """Maps images (n * b, c, h, w), ordered by node, to logits (n * b, 1)."""
        num_nodes = len(next(iter(parameters.values())))
        images_by_node = images.view(num_nodes, -1, *images.shape[1:])
        return self._compute_logits(parameters, images_by_node).flatten(0, 1)

    def local_update(self, round_index: int, fakes: Mapping[int, Tensor]) -> None:
        """Takes the round's local steps at every node, against its entry of `fakes`, all of one shape."""
        for first_row in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[first_row : first_row + _CHUNK]
            chunk_fakes = torch.stack([fakes[d_node.node] for d_node in nodes]).to(self.theta.device)
            for step in range(nodes[0].local_steps):
                self._step(nodes, first_row, round_index, step, chunk_fakes)

    def _step(
        self, nodes: Sequence[DNode], first_row: int, round_index: int, step: int, fakes: Tensor
    ) -> None:
        """Takes one local step for a chunk of nodes, whose rows of `theta` begin at `first_row`."""
        first_node = nodes[0]  # All nodes have the same loss and settings.
        global_step = round_index * first_node.local_steps + step
        reals = torch.stack([d_node.batches.batch(global_step) for d_node in nodes])
        num_reals = reals.shape[1]
        num_fakes = fakes.shape[1]
        parameters = self._view_parameters(first_row, len(nodes))
        logits = self._compute_logits(parameters, torch.cat([reals, fakes], 1))
        real_logits, fake_logits = torch.split(logits, [num_reals, num_fakes], 1)
        losses = vmap(first_node.loss.real)(real_logits) + vmap(first_node.loss.fake)(fake_logits)
        for d_node, loss in zip(nodes, losses.tolist(), strict=True):
            d_node.d_loss = loss
        total_loss = losses.sum()

        # Penalties are means over the images of all nodes, and every node has equally many.
        discriminate = partial(self._compute_flat_logits, parameters)
        if first_node.r1 and round_index % first_node.r1_every == 0:
            penalty = r1_penalty(discriminate, reals.flatten(0, 1))
            total_loss = total_loss + len(nodes) * first_node.r1 * first_node.r1_every * penalty
        if first_node.gradient_penalty:
            paired_reals = reals[:, torch.arange(num_fakes) % num_reals].flatten(0, 1)
            mix_weights = torch.cat([d_node.draw_mix_weights(global_step, num_fakes) for d_node in nodes])
            penalty = gradient_penalty(discriminate, paired_reals, fakes.flatten(0, 1), mix_weights)
            total_loss = total_loss + len(nodes) * first_node.gradient_penalty * penalty

        grads = torch.autograd.grad(total_loss, list(parameters.values()))
        scale = compute_lr_scale(round_index, first_node.config.d_decay_rounds)
        self.optimizer.step(self.theta, first_row, grads, scale)

    def feedback(self, images: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Returns the feedback of every node on its entry of `images`, all of one shape."""
        grads_by_node: dict[int, Tensor] = {}
        for first_row in range(0, len(self.nodes), _CHUNK):
            nodes = self.nodes[first_row : first_row + _CHUNK]
            parameters = self._view_parameters(first_row, len(nodes))
            chunk_images = torch.stack([images[d_node.node] for d_node in nodes]).to(self.theta.device)
            chunk_images.requires_grad_(True)
            logits = self._compute_logits(parameters, chunk_images)
            losses = vmap(nodes[0].loss.generator)(logits)
            (grads,) = torch.autograd.grad(losses.sum(), chunk_images)
            for d_node, loss, grad in zip(nodes, losses.tolist(), grads, strict=True):
                d_node.g_loss = loss / len(grad)
                grads_by_node[d_node.node] = grad
        return grads_by_node
