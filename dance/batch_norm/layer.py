"""Makes one BatchNorm layer see all sites, while it trains.

The layer's own ``forward`` still runs, so a subclass keeps what it adds. Only its call of ``F.batch_norm``
is replaced.
"""

from __future__ import annotations

import warnings
import zlib
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.nn import functional as F  # noqa: N812
from torch.overrides import TorchFunctionMode

from dance.base.patching import PatchSet
from dance.batch_norm.finding import count_channels, is_own_call
from dance.batch_norm.function import Vectors, count_values, get_ones, normalize
from dance.batch_norm.loss_scale import LOSS_SCALE
from dance.batch_norm.offset import Offset
from dance.batch_norm.places import Places

RUNNING = 1  # the name of the layer's running statistics

# A loop may pass real and generated batches at one place, so repeated calls differ until an optimizer steps.
# This limit bounds the summary, and keeps cycles of two and of three calls apart.
_MAX_REPEATS = 6
_MAX_RECOMPUTED_CALLS = 32


def is_moments(name: int) -> bool:
    """Returns whether a pair's 32-bit name is that of moments, and not of sums."""
    return name % 2 == 1


@dataclass
class _Call:
    """A call of ``layer``, as its backward passes need it."""

    layer: SharedLayer
    name: int
    own_moments: Vectors
    moments: Vectors
    unbiased_variance: Tensor
    is_exact: bool
    is_single: bool

    def join_sums(self, stage: str, sums: Tensor) -> Tensor:
        offset = self.exchange_for_offset(stage, sums)
        return sums if offset is None else sums + offset

    def exchange_for_offset(self, stage: str, sums: Vectors) -> Tensor | None:
        scale = LOSS_SCALE.read(sums[0])
        offset = self._find_difference(stage, sums if scale is None else torch._foreach_div([*sums], scale))
        return offset if scale is None or offset is None else offset * scale

    def _find_difference(self, stage: str, sums: Vectors) -> Tensor | None:
        if self.is_exact:
            sums = torch.stack([*sums])
            return self.layer.average(sums)[0].to(sums.dtype) - sums
        offset = self.layer.find_offset(zlib.crc32(stage.encode(), self.name) & ~1)
        offset.record(sums, is_single=self.is_single)
        return offset.find_difference(sums, is_single=self.is_single)


class SharedLayer:
    """Replaces the ``forward`` of ``module`` until `remove`. With ``add_up`` its statistics are exact."""

    def __init__(self, module: nn.Module, places: Places, add_up: Callable[[Tensor], Tensor] | None) -> None:
        self.module = module
        self.channels = count_channels(module)
        self.offsets: dict[int, Offset] = {}
        self.share = 1.0
        self.idle_steps: int | None = None  # since it has last changed its running statistics
        self._places = places
        self._add_up = add_up
        self._repeats: Counter[int] = Counter()
        self._calls: deque[_Call] = deque(maxlen=_MAX_RECOMPUTED_CALLS)
        if isinstance(vars(module).get("forward"), _Forward):  # of an earlier run
            vars(module)["forward"].layer.remove()
        self._stub = _Forward(self)
        self._patches = PatchSet()
        self._patches.set(module, "forward", self._stub)
        self.set_active(True)

    def remove(self) -> None:
        self._patches.undo()
        self.set_active(False)  # for a wrapper that has kept it

    def set_active(self, is_active: bool) -> None:
        self._stub.is_active = is_active
        if is_active:
            LOSS_SCALE.watch(self)
        else:
            LOSS_SCALE.release(self)

    def find_offset(self, name: int) -> Offset:
        """Returns the offset of this name, which is new if the layer has none."""
        if name not in self.offsets:
            self.offsets[name] = Offset(self.channels, is_moments=is_moments(name))
        return self.offsets[name]

    def forget_repeats(self) -> None:
        self._repeats.clear()

    def end_step(self) -> None:
        self._repeats.clear()
        self._calls.clear()
        if self.idle_steps is not None:
            self.idle_steps += 1
        for offset in self.offsets.values():
            offset.idle_steps += 1

    def normalize(
        self,
        input: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None = None,
        bias: Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> Tensor:
        """Stands in for ``F.batch_norm``, whose arguments it has."""
        if not training or not is_own_call(self.module, running_mean) or not self._fits(input):
            return F.batch_norm(input, running_mean, running_var, weight, bias, training, momentum, eps)
        dtype = torch.float64 if input.dtype == torch.float64 else torch.float32
        own = _compute_moments(input.detach(), dtype)
        call = self._find_recomputed_call(own)
        if call is None:
            call = self._begin_call(own, count_values(input))
            self._calls.append(call)
        if running_mean is not None and running_var is not None:
            latest = [call.moments[0].to(running_mean.dtype), call.unbiased_variance.to(running_var.dtype)]
            torch._foreach_lerp_([running_mean.data, running_var.data], latest, momentum)
            self.idle_steps = 0
        weight = get_ones(self.channels, dtype, input.device) if weight is None else weight.to(dtype)
        bias = None if bias is None else bias.to(dtype)
        return normalize(input, weight, bias, call.moments, eps, call)

    def _fits(self, batch: Tensor) -> bool:
        if batch.shape[1] != self.channels:
            warnings.warn(
                f"{type(self.module).__name__} normalizes {batch.shape[1]} channels, but its num_features is "
                f"{self.channels}, so it sees only this site's batch; use a plain BatchNorm or GroupNorm",
                stacklevel=2,
            )
        return batch.shape[1] == self.channels and batch.numel() > 0

    def _find_recomputed_call(self, own: Vectors) -> _Call | None:
        """Returns the call that activation checkpointing repeats now: the latest with these moments."""
        if not self._calls or torch._C._current_graph_task_id() == -1:
            return None
        if len(self._calls) == 1:
            return self._calls[0]
        calls = list(reversed(self._calls))
        vectors = torch.stack([vector for call in calls for vector in call.own_moments])
        differences = vectors.view(len(calls), 2, -1) - torch.stack([*own])
        return calls[int(differences.abs().sum((1, 2)).nan_to_num(torch.inf).argmin())]

    def _begin_call(self, own: Vectors, count: int) -> _Call:
        """Returns the call with the moments of all sites."""
        LOSS_SCALE.note_forward()
        place = self._places.find()
        repeat = self._repeats[place] % _MAX_REPEATS
        self._repeats[place] += 1
        name = zlib.crc32(bytes([repeat]), place) | 1
        # A call without gradients may be one site's alone, as for samples, and so waits for nobody.
        is_exact = self._add_up is not None and _expects_backward()
        if is_exact:
            *moments, unbiased_variance = self._join_exactly(own, count)
        else:
            offset = self.find_offset(name)
            offset.record(own, is_single=count == 1)
            *moments, unbiased_variance = offset.join_moments(own, count)
        return _Call(self, name, own, moments, unbiased_variance, is_exact, count == 1)

    def _join_exactly(self, own: Vectors, count: int) -> Vectors:
        own_mean, own_variance = torch.stack([*own]).double()
        powers = torch.stack([own_mean, own_variance + own_mean.square()])
        (mean, square), inverse_count = self.average(powers, count)
        variance = (square - mean.square()).clamp(min=0)
        unbiased = variance / (1 - inverse_count).clamp(min=0.5)
        return torch.stack([mean, variance, unbiased]).to(own[0].dtype)

    def average(self, pair: Tensor, count: int = 1) -> tuple[Tensor, Tensor]:
        """Returns the mean of ``pair`` over the sites, and 1 over the effective total of their ``count``."""
        assert self._add_up is not None
        message = pair.new_ones(pair.numel() + 2, dtype=torch.float64)
        message[1].fill_(self.share / count)
        message[2:] = pair.flatten()
        total = self._add_up(message.mul_(self.share))
        return (total[2:] / total[0]).view(pair.shape), total[1] / total[0].square()


def _compute_moments(batch: Tensor, dtype: torch.dtype) -> Vectors:
    """Returns mean and variance. The CPU computes them in ``dtype`` only if it gets such buffers to fill."""
    unused = (None, None) if batch.dtype == dtype else batch.new_empty((2, batch.shape[1]), dtype=dtype)
    return torch.batch_norm_update_stats(batch, unused[0], unused[1], 1.0)


def _expects_backward() -> bool:
    """Reentrant checkpointing also disables gradients, but unlike ``no_grad`` those of forward mode too."""
    if torch.is_grad_enabled():
        return True
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


class _Replacement(TorchFunctionMode):
    """Within this context ``normalize`` runs in place of ``F.batch_norm``."""

    def __init__(self, normalize: Callable[..., Tensor]) -> None:
        super().__init__()
        self._normalize = normalize

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        function = self._normalize if func is F.batch_norm else func
        return function(*args, **(kwargs or {}))


class _Forward:
    """The ``forward`` of a layer. A copy or a pickle of the layer gets the plain method."""

    def __init__(self, layer: SharedLayer) -> None:
        self.layer = layer
        self.is_active = True
        self._module = layer.module
        self._forward: Callable[..., object] = layer.module.forward
        self.__wrapped__ = layer.module.forward  # gives `inspect` the signature

    def __call__(self, *args: object, **kwargs: object) -> object:
        if not self.is_active or not self._module.training:
            return self._forward(*args, **kwargs)
        return self._train(*args, **kwargs)

    @_disable_dynamo  # unlike the public decorator, it does not import the compiler at once
    def _train(self, *args: object, **kwargs: object) -> object:
        with _Replacement(self.layer.normalize):
            return self._forward(*args, **kwargs)

    def __reduce__(self) -> tuple[object, ...]:
        return getattr, (self._module, "forward")
