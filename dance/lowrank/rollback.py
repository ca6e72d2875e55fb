"""Notices that a script has replaced weights, to which residuals and stored updates then do not belong."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from dance.base.patching import PatchSet
from dance.lowrank.moves import get_local_weights
from dance.step_hooks import WeakHook

_SAMPLED_NUMEL = 256  # of each parameter
_MIN_SHARE_OF_MOVE = 1 / 3  # to undo an oscillation that grows takes at least half of its last move
_MIN_GROWTH = 3.0  # beyond what the script does to the weights after every step


class RollbackWatch:
    """Compares the trained weights from before a ``load_state_dict`` with those of the next backward pass.

    So a script may load averaged weights for an evaluation, and its own again. Only some ranks may see a
    load, so it must not change what all ranks share.
    """

    def __init__(self) -> None:
        self._params: dict[str, torch.Tensor] = {}
        self._samples: dict[str, torch.Tensor] = {}  # of the parameters that a load has changed
        self._has_trained = False  # since the residuals were made or loaded
        self._patches = PatchSet()
        self._names_by_module: dict[int, list[str]] = {}

    def bind(self, model: torch.nn.Module, params: Mapping[str, torch.Tensor]) -> None:
        """Watches the ``params`` of ``model``, in place of any earlier ones."""
        self.close()
        self.trust_residuals()
        self._params = dict(params)
        self._names_by_module = {}
        names = {param: name for name, param in params.items()}
        before_load = WeakHook(self._before_load)
        after_load = WeakHook(self._after_load)
        for module in model.modules():  # the script may load a part, or the model inside a wrapper
            watched_names = [names[param] for param in _list_watched_params(module) if param in names]
            if watched_names:
                self._names_by_module[id(module)] = watched_names
                self._patches.on_undo(module.register_load_state_dict_pre_hook(before_load).remove)  # type: ignore[no-untyped-call]
                self._patches.on_undo(module.register_load_state_dict_post_hook(after_load).remove)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        self._patches.undo()

    def trust_residuals(self) -> None:
        """Notes that residuals were loaded, which belong to the weights of the next pass."""
        self._samples = {}
        self._has_trained = False

    def begin_pass(self) -> set[str]:
        """Returns the names of the parameters whose residuals must be dropped."""
        self._forget_unchanged(list(self._samples))
        names = set(self._samples)
        self._samples = {}
        self._has_trained = True
        return names

    def _before_load(self, module: torch.nn.Module, *_: object) -> None:
        if not self._has_trained:
            return
        for name in self._names_by_module.get(id(module), ()):
            param = self._params[name]
            if param.requires_grad and name not in self._samples:
                self._samples[name] = sample_weights([param])

    def _after_load(self, module: torch.nn.Module, _keys: object) -> None:
        """Lets go of what the load has left alone, which an optimizer may step before the next pass."""
        self._forget_unchanged(self._names_by_module.get(id(module), ()))

    def _forget_unchanged(self, names: Iterable[str]) -> None:
        for name in self._samples.keys() & names:
            old_sample = self._samples[name]
            if torch.equal(old_sample, sample_weights([self._params[name]]).to(old_sample)):
                del self._samples[name]


class Trail:
    """Tells from samples which weights a script has replaced between two steps, by whatever means.

    That is a return to the weights before the last step, or a change of the size of that step. Clipping,
    masks, decay and noise follow every step, so a change like the previous one does not count.
    """

    def __init__(self, params: Mapping[str, torch.Tensor]) -> None:
        self.params = params
        self._seen = sample_weights(params.values())
        self._start = self._seen  # of the present step
        self._last_start = self._seen
        self._last_move = _find_distances(self._seen, self._seen)
        self._last_changes: dict[str, torch.Tensor] = {}  # by place

    def resample(self) -> None:
        """Accepts the weights as they are."""
        self._seen = sample_weights(self.params.values())

    def end_step(self) -> None:
        self.resample()
        self._last_start = self._start
        self._last_move = _find_distances(self._seen, self._start)

    def find_replaced(self, place: str) -> list[str]:
        """Returns the parameters that were replaced since the last call; ``place`` names this one."""
        old_sample = self._seen
        self.resample()
        self._start = self._seen
        change = _find_distances(self._seen, old_sample)
        move = self._last_move.to(change)
        last_change = self._last_changes.get(place, torch.zeros_like(change)).to(change)
        self._last_changes[place] = change.nan_to_num(nan=0.0, posinf=0.0)
        is_small = (change <= _MIN_SHARE_OF_MOVE * move) | (change <= _MIN_GROWTH * last_change)
        has_returned = (_find_distances(self._seen, self._last_start) == 0) & (move != 0)
        is_replaced = has_returned | ~is_small | change.isinf()
        return [name for name, flag in zip(self.params, is_replaced.tolist(), strict=True) if flag]


def _find_distances(sample: torch.Tensor, old_sample: torch.Tensor) -> torch.Tensor:
    """Returns the largest difference in each row, which has the same bits on all processors."""
    return (sample - old_sample.to(sample.device)).abs().amax(1)


def sample_weights(params: Iterable[torch.Tensor]) -> torch.Tensor:
    """Returns a row of evenly spaced elements for each parameter, on the device of the first."""
    rows: list[torch.Tensor] = []
    for param in params:
        weights = get_local_weights(param)
        row = _take_evenly(torch.view_as_real(weights) if weights.is_complex() else weights)
        rows.append(row.to(rows[0].device) if rows else row)
    return torch.stack(rows)


def _take_evenly(weights: torch.Tensor) -> torch.Tensor:
    if not weights.is_contiguous():  # as with channels_last; this order needs no copy
        weights = weights.permute(sorted(range(weights.ndim), key=weights.stride, reverse=True))
    flat = weights.reshape(-1)
    if len(flat) < _SAMPLED_NUMEL:
        return torch.nn.functional.pad(flat, (0, _SAMPLED_NUMEL - len(flat)))
    stride = len(flat) // _SAMPLED_NUMEL
    stride -= 1 - stride % 2  # odd, so that it seldom stays in one column
    return flat[: stride * _SAMPLED_NUMEL : stride]


def _list_watched_params(module: torch.nn.Module) -> list[torch.Tensor]:
    """TorchScript takes no hooks, so its parent watches in its place."""
    if isinstance(module, torch.jit.ScriptModule):
        return []
    params: list[torch.Tensor] = list(module.parameters(recurse=False))
    for child in module.children():
        if isinstance(child, torch.jit.ScriptModule):
            params.extend(child.parameters())
    return params
