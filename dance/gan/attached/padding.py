"""Shows the BatchNorm of a site's generator a batch like that of all sites together.

A site's batch has only its sector of the noise and its labels. BatchNorm would subtract what they have in
common, which is just what tells this site from the others, and the running statistics would fit no site. So
each training call gets further rows with plain noise and the others' labels, whose outputs are dropped.

Layers over images average over positions as well, and keep most of what sets a sector apart. Padding is
expensive there, so a generator with only such layers gets it for unequal labels alone. A generator whose
hidden tensors the script can see gets none.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, MutableMapping, Sequence
from contextlib import ExitStack
from copy import copy
from typing import Any

import torch
from torch import Tensor, nn

from dance.gan.attached import trees
from dance.gan.attached.forward_stub import ForwardStub
from dance.gan.attached.hidden_tensors import Variables, find_hook, returns_hidden_tensor
from dance.gan.attached.label_counts import LabelCounts, holds_vectors, to_rows
from dance.gan.attached.remote import override_attribute
from dance.gan.noise.sectors import Sectors

_FACTOR = 3  # rows of padding for each row of the script
_REPLICATE = "_replicate_for_data_parallel"  # the method with which `nn.DataParallel` copies a module
_RECORDED_DRAWS = 4
_COMPARED_ROWS = 4  # in which a column must equal one of the noise


class RecordingSectors(Sectors):
    """Sectors that recognize their latest noise in the inputs of a generator."""

    def __init__(self) -> None:
        super().__init__()
        self.draws: deque[Tensor] = deque(maxlen=_RECORDED_DRAWS)

    def randn(self, *size: int | Sequence[int], **options: Any) -> Tensor:
        noise = super().randn(*size, **options)
        self.draws.append(noise.detach())
        return noise

    def find_noise_columns(self, rows: Tensor) -> Tensor:
        """Returns for each column of ``rows`` whether it comes from one of the `draws`."""
        is_noise = rows.new_zeros(rows.shape[1], dtype=torch.bool)
        if not rows.is_floating_point():
            return is_noise
        for draw in self.draws:
            is_stack = draw.dim() == 3 and not holds_vectors(draw)
            for noise in filter(holds_vectors, draw.unbind() if is_stack else [draw]):
                count = min(_COMPARED_ROWS, len(rows), len(noise))
                is_equal = rows[:count].unsqueeze(2) == noise[:count].reshape(count, 1, -1).to(rows)
                is_noise |= is_equal.all(0).any(1)
        return is_noise


class Padding:
    """Pads the calls of a ``generator`` whose inputs are all batches of vectors or of labels."""

    def __init__(
        self, generator: nn.Module, sectors: RecordingSectors, label_table: Tensor, device: torch.device
    ) -> None:
        self.labels = LabelCounts(label_table, device, _FACTOR)
        self._generator = generator
        self._sectors = sectors
        self._layers = list_batch_norms(generator)
        self._has_dense_layer = any(isinstance(layer, nn.BatchNorm1d) for layer in self._layers)
        self._plain_forward = generator.forward
        self._has_found_noise = False
        self._has_missed_noise = False
        self._has_warned_about_noise = False
        self._has_warned_about_hook = False
        self.has_failed = False

    @property
    def is_bypassed(self) -> bool:
        """Whether the generator needs padding, but no call so far could have had it."""
        return self._has_dense_layer and not self.has_failed and not self.labels.counts.any()

    def install(self, stack: ExitStack) -> None:
        """Replaces the generator's ``forward`` until ``stack`` closes."""
        self._plain_forward = self._generator.forward
        override_attribute(self._generator, "forward", ForwardStub(self._generator, self._forward), stack)
        replicate_stub = ForwardStub(self._generator, self._replicate, _REPLICATE)
        override_attribute(self._generator, _REPLICATE, replicate_stub, stack)

    def _replicate(self) -> object:
        """Returns a replica without the stubs, which would run the original on the wrong device."""
        replica = getattr(type(self._generator), _REPLICATE)(self._generator)
        for name in ("forward", _REPLICATE):
            del vars(replica)[name]
        return replica

    def warn_about_changed_noise(self) -> None:
        """Warns once if the script draws from its sector, but no call so far has had that very noise."""
        if self._has_missed_noise and not self._has_found_noise and not self._has_warned_about_noise:
            self._has_warned_about_noise = True
            warnings.warn(
                "attach: the generator's BatchNorm sees only this site's noise, which spoils its samples, "
                "because the result of gan.randn is changed before the call; scale, normalize or multiply "
                "it inside the generator's forward, or use torch.nn.GroupNorm",
                stacklevel=2,
            )

    def _forward(self, *args: object, **kwargs: object) -> object:
        # A compiler that wraps the generator may not allow its graph to be broken.
        if torch.compiler.is_compiling() or self.has_failed:
            return self._plain_forward(*args, **kwargs)
        inputs = _list_batches((args, kwargs))
        if not inputs or not any(layer.training for layer in self._layers):
            return self._plain_forward(*args, **kwargs)
        if torch.is_grad_enabled():  # a preview may show labels that this site lacks
            self.labels.count([to_rows(batch) for batch in inputs])
        needs_noise = self._has_dense_layer and bool(self._sectors.draws)
        if not needs_noise and not self.labels.is_skewed:
            return self._plain_forward(*args, **kwargs)
        noise_columns = [self._sectors.find_noise_columns(to_rows(batch)) for batch in inputs]
        if needs_noise and any(columns.any() for columns in noise_columns):
            self._has_found_noise = True
        else:
            self._has_missed_noise |= needs_noise
            if not self.labels.is_skewed:  # the padding would be mere copies
                return self._plain_forward(*args, **kwargs)
        if hook := find_hook(self._generator):  # the script may remove it again
            if not self._has_warned_about_hook:
                self._has_warned_about_hook = True
                _warn_without_padding(f"{hook} would see a larger batch; return what you need detached")
            return self._plain_forward(*args, **kwargs)
        return self._forward_padded(args, kwargs, noise_columns)

    def _forward_padded(
        self, args: tuple[object, ...], kwargs: dict[str, object], noise_columns: Sequence[Tensor]
    ) -> object:
        """Runs a padded call. If that fails or keeps a tensor, it runs a plain one, and pads no more."""
        inputs = trees.list_tensors((args, kwargs))
        padded_inputs = map(self._pad, range(len(inputs)), inputs, noise_columns)
        variables = None
        try:
            padded_args, padded_kwargs = _map_tensors(lambda _: next(padded_inputs), (args, kwargs))
            variables = Variables(self._generator, (padded_args, padded_kwargs))
            outputs = self._plain_forward(*padded_args, **padded_kwargs)
            name = variables.find_kept_tensor()
            if name is None and returns_hidden_tensor(_list_outputs(outputs)):
                name = "its result"
            if name is None:
                return _map_tensors(lambda output: _drop_padding(output, len(inputs[0])), outputs)
            reason = f"{name} would keep a tensor of a larger batch; return it detached instead"
        except Exception as error:  # the script's code may refuse another batch size in any way
            reason = f"a larger batch has failed with {error!r}; let the generator take any batch size"
        if variables is not None:
            variables.restore()
        outputs = self._plain_forward(*args, **kwargs)
        self.has_failed = True
        _warn_without_padding(reason)
        return outputs

    def _pad(self, index: int, batch: Tensor, is_noise: Tensor) -> Tensor:
        """Returns input number ``index`` followed by copies of it, with new noise and labels."""
        rows = to_rows(batch)
        padding = self.labels.redraw(index, rows.repeat(_FACTOR, 1))
        if rows.is_floating_point():
            noise = torch.randn_like(padding) - rows.mean(0) / _FACTOR  # centres the whole batch
            padding = torch.where(is_noise, noise, padding)
        return torch.cat([batch, padding.view(-1, *batch.shape[1:])])


def _warn_without_padding(reason: str) -> None:
    warnings.warn(
        "attach: the generator's BatchNorm sees only this site's noise and labels, which spoils its "
        f"samples, because {reason}, or use torch.nn.GroupNorm",
        stacklevel=2,
    )


def list_batch_norms(network: nn.Module) -> list[nn.Module]:
    return [layer for layer in network.modules() if isinstance(layer, nn.modules.batchnorm._BatchNorm)]


def _list_batches(arguments: object) -> list[Tensor]:
    """Returns the tensors in ``arguments`` if all are equally long batches of vectors, and otherwise none."""
    try:
        inputs = trees.list_tensors(arguments)
    except ValueError:
        return []
    are_batches = all(holds_vectors(batch) and len(batch) == len(inputs[0]) for batch in inputs)
    return inputs if are_batches else []


def _map_tensors(function: Callable[[Tensor], Tensor], tree: Any) -> Any:
    """Does the same as `trees.map_tensors`, but keeps the classes of mappings, such as an EasyDict."""
    if type(tree) in (list, tuple):
        return type(tree)(_map_tensors(function, child) for child in tree)
    if not isinstance(tree, MutableMapping):
        return trees.map_tensors(function, tree)
    mapping = copy(tree)
    for key, child in tree.items():
        mapping[key] = _map_tensors(function, child)
        if key in getattr(mapping, "__dict__", ()):  # it mirrors its items as attributes
            vars(mapping)[key] = mapping[key]
    return mapping


def _list_outputs(outputs: object) -> list[Tensor]:
    tensors = []

    def collect(tensor: Tensor) -> Tensor:
        tensors.append(tensor)
        return tensor

    _map_tensors(collect, outputs)
    return tensors


def _drop_padding(output: Tensor, batch_size: int) -> Tensor:
    if output.shape[:1] != ((1 + _FACTOR) * batch_size,):
        raise ValueError(f"an output of the shape {tuple(output.shape)} does not begin with the batch")
    return output[:batch_size]
