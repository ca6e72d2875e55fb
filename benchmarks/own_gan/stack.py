"""Independent copies of a network that run as one batched call, so that many sites are cheap to simulate."""

from __future__ import annotations

from copy import deepcopy
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.own_gan.outcome import Snapshot


class Stack(nn.Module):
    """Each copy takes an equal part of the batch. The first dimension of all weights is the copy."""

    def __init__(self, network: nn.Module, copies: int) -> None:
        super().__init__()
        self.network = deepcopy(network)
        self._copies = copies
        for tensor in self.network.state_dict(keep_vars=True).values():
            tensor.data = torch.stack([tensor.data] * copies)
            if tensor.dim() == 3:  # a linear layer's weight, in the layout that its gradient will have
                tensor.data = tensor.data.mT.contiguous().mT

    def forward(self, *inputs: Tensor) -> Tensor:
        call = torch.vmap(partial(torch.func.functional_call, self.network, tie_weights=False))
        state = self.network.state_dict(keep_vars=True)
        outputs: Tensor = call(state, tuple(torch.unflatten(each, 0, (self._copies, -1)) for each in inputs))
        return outputs.flatten(0, 1)

    def split_state(self, state: dict[str, Tensor]) -> Snapshot:
        """Returns each copy's part of a state of ``network``."""
        return [{name: tensor[index] for name, tensor in state.items()} for index in range(self._copies)]
