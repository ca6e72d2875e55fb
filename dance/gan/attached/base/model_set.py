"""The networks and optimizers that a script has passed to `attach`, and their saved state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer, StateDict

from dance.batch_norm import AllSitesNorm, find_layers_before_head
from dance.batch_norm.finding import is_batch_norm
from dance.state.foreign_memory import load_values
from dance.state.optimizer_states import load_state, save_state
from dance.state.wrappers import drop_wrapper, load_wrapper, save_wrapper

type State = dict[str, Any]
"""The result of a ``state_dict``. Its keys are stored, so `saving.migration` must follow any change."""


@dataclass(frozen=True)
class ModelSet:
    """The generators of a script, its discriminators, or (joined with ``+``) both, with their optimizers."""

    modules: Sequence[nn.Module]
    optimizers: Sequence[Optimizer]
    wrappers: Mapping[Optimizer, Optimizer] = field(default_factory=dict)  # by the optimizer inside

    def __add__(self, other: ModelSet) -> ModelSet:
        return ModelSet(
            [*self.modules, *other.modules],
            [*self.optimizers, *other.optimizers],
            {**self.wrappers, **other.wrappers},
        )

    @property
    def device(self) -> torch.device:
        """The device of the first trained parameter."""
        return self.trained_parameters()[0].device

    def trained_parameters(self) -> list[Tensor]:
        """Returns the parameters of the optimizers, each once."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        return list(dict.fromkeys(parameter for group in groups for parameter in group["params"]))

    def list_unfrozen_parameters(self) -> list[Tensor]:
        """A script that has frozen them all thaws them for each step."""
        parameters = self.trained_parameters()
        return [parameter for parameter in parameters if parameter.requires_grad] or parameters

    def tensors(self) -> list[Tensor]:
        """Returns all parameters and buffers, each once."""
        tensors = self.trained_parameters()
        for module in self.modules:
            tensors.extend(module.parameters())
            tensors.extend(module.buffers())
        return list(dict.fromkeys(tensors))

    def list_buffers(self) -> list[Tensor]:
        return list(dict.fromkeys(buffer for module in self.modules for buffer in module.buffers()))

    def layers(self) -> list[nn.Module]:
        """Returns the networks and all their submodules, each once."""
        return list(dict.fromkeys(layer for module in self.modules for layer in module.modules()))

    def list_batch_norms(self) -> list[nn.Module]:
        return [layer for layer in self.layers() if is_batch_norm(layer)]

    def make_all_sites_norm(self, *, has_replicas: bool) -> AllSitesNorm:
        """Lets BatchNorm see all sites. With replicas the layers stay plain, and only follow the rounds."""
        if not has_replicas:
            return AllSitesNorm(self.modules)
        norm = AllSitesNorm(self.list_batch_norms())
        norm.remove()  # a replica would call the `forward` of its original, on another GPU
        return norm

    def count_steps(self) -> int:
        """Returns the steps that the optimizers have taken; 1 if they have a state but do not count."""
        steps = 0
        for optimizer in self.optimizers:
            for state in optimizer.state.values():
                if isinstance(state, dict) and state:
                    steps = max(steps, int(state.get("step", 1)))
        return steps

    def state_dict(self) -> State:
        """Returns copies of the parameters and buffers, and the states of the optimizers."""
        return {
            "tensors": [tensor.detach().clone() for tensor in self.tensors()],
            "optimizers": self.save_optimizers(),
        }

    def save_optimizers(self) -> list[StateDict]:
        return [
            save_state(each) | (save_wrapper(self.wrappers[each]) if each in self.wrappers else {})
            for each in self.optimizers
        ]

    def load_state_dict(self, state: State, *, load_weights: bool = True) -> None:
        """Loads the optimizers, and with ``load_weights`` also the parameters and buffers."""
        saved_shapes = [tensor.shape for tensor in state["tensors"]]
        if saved_shapes != [tensor.shape for tensor in self.tensors()]:
            raise ValueError("attach: the state is of other networks; build those that it was saved with")
        if load_weights:
            for tensor, saved_tensor in zip(self.tensors(), state["tensors"], strict=True):
                load_values(tensor, saved_tensor)
        self.load_optimizers(state["optimizers"])

    def load_optimizers(self, states: Sequence[StateDict]) -> None:
        for optimizer, optimizer_state in zip(self.optimizers, states, strict=True):
            if optimizer in self.wrappers:
                load_wrapper(self.wrappers[optimizer], optimizer_state)
            load_state(optimizer, drop_wrapper(optimizer_state))


def list_head_norms(discriminators: ModelSet) -> list[nn.BatchNorm1d]:
    """Returns the BatchNorm1d layers of the networks that have one before a head, and no positions in it."""
    norms: list[nn.BatchNorm1d] = []
    for module in discriminators.modules:
        layers = list(module.modules())
        if any(isinstance(layer, nn.Conv1d) for layer in layers):
            continue
        if find_layers_before_head(module):
            norms += [
                layer for layer in layers if type(layer) is nn.BatchNorm1d and layer.track_running_stats
            ]
    return list(dict.fromkeys(norms))
