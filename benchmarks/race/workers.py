"""The workers of a race in one process: copies of a model as the rows of one matrix, computed together."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.functional import cross_entropy


class Workers:
    """Copies of a model; ``weights`` has a row of parameters for each.

    Args:
        model, count: The model, which needs a ``Linear`` layer, and the number of copies.
        train: Inputs and labels.
        parts: Worker w holds the examples with the indices ``parts[w]``.

    Example:
        >>> workers = Workers(torch.nn.Linear(8, 2), 4)
    """

    def __init__(
        self,
        model: nn.Module,
        count: int,
        train: tuple[Tensor, Tensor] | None = None,
        parts: Sequence[Tensor] = (),
    ) -> None:
        self._model, self._train, self._parts_of_data = model, train, parts
        self.last_layer = [each for each in model.modules() if isinstance(each, nn.Linear)][-1]
        parameters = {name: each.detach() for name, each in model.named_parameters()}
        self._shapes = {name: each.shape for name, each in parameters.items()}
        embeddings = (name for name, part in model.named_modules() if isinstance(part, nn.Embedding))
        self._embeddings = {f"{name}.weight" for name in embeddings}
        self._sizes = [each.numel() for each in parameters.values()]
        # For each element of a row whether its parameter is a matrix; `matrices` yields these.
        self.in_matrices = torch.cat(
            [torch.full((each.numel(),), each.ndim > 1) for each in parameters.values()]
        )
        row = torch.cat([each.flatten() for each in parameters.values()])
        self.weights = row.repeat(count, 1).requires_grad_()

    def _parts(self, row: Tensor) -> dict[str, Tensor]:
        parts = torch.split(row, self._sizes, -1)
        return {
            name: part.view(shape) for (name, shape), part in zip(self._shapes.items(), parts, strict=True)
        }

    def _loss(self, row: Tensor, inputs: Tensor, labels: Tensor) -> Tensor:
        outputs = functional_call(self._model, self._parts(row), (inputs,))
        return cross_entropy(outputs.flatten(0, -2), labels.flatten())

    def gradients(self, inputs: Tensor, labels: Tensor) -> Tensor:
        """Returns the gradient of each worker at its own batch (the first dimension)."""
        return gradients_of([self], inputs, labels)[0]

    @torch.no_grad()
    def test(self, row: Tensor, inputs: Tensor, labels: Tensor) -> tuple[float, float]:
        """Returns loss and accuracy of the model with the parameters ``row``."""
        outputs = functional_call(self._model, self._parts(row), (inputs,)).flatten(0, -2)
        labels = labels.flatten()
        right = (outputs.argmax(-1) == labels).float().mean()
        return float(cross_entropy(outputs, labels)), float(right)

    @torch.no_grad()
    def at_last_layer(self, row: Tensor, most: int) -> list[tuple[Tensor, Tensor]]:
        """Returns the last layer's inputs for up to ``most`` examples of each worker, and their labels."""
        assert self._train is not None
        seen: list[Tensor] = []
        handle = self.last_layer.register_forward_pre_hook(lambda _, given: seen.append(given[0]))
        found = []
        for part in self._parts_of_data:
            some = part[torch.linspace(0, len(part) - 1, min(most, len(part))).long()]
            functional_call(self._model, self._parts(row), (self._train[0][some],))
            found.append((seen.pop(), self._train[1][some]))
        handle.remove()
        return found

    def matrices(self, rows: Tensor, *, inner: bool = False) -> Iterator[Tensor]:
        """Yields views of ``rows`` (workers, height, width), one for each parameter that is a matrix.

        Kernels of convolutions are matrices with a row for each output channel; vectors are left out. With
        ``inner`` embeddings and the last matrix are left out too.
        """
        names = [name for name, shape in self._shapes.items() if len(shape) > 1]
        outer = {*self._embeddings, names[-1]} if inner else set()
        for (name, shape), part in zip(self._shapes.items(), torch.split(rows, self._sizes, -1), strict=True):
            if len(shape) > 1 and name not in outer:
                yield part.view(len(rows), shape[0], -1)


def gradients_of(groups: Sequence[Workers], inputs: Tensor, labels: Tensor) -> Sequence[Tensor]:
    """Returns the `gradients` of several groups with one model, which see the same batches.

    One batched pass takes two thirds of the time of separate ones.
    """
    rows = torch.stack([each.weights.detach() for each in groups]).requires_grad_()
    total = vmap(vmap(groups[0]._loss), (0, None, None))(rows, inputs, labels).sum()
    return torch.autograd.grad(total, rows)[0].unbind()
