"""Makes one BatchNorm layer see all sites, while it trains."""

from __future__ import annotations

import warnings
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypedDict

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from dance.batch_norm import migration
from dance.batch_norm.conditions import InputKind
from dance.batch_norm.finding import count_batches, count_channels, is_own_call
from dance.batch_norm.function import Vectors, count_values, get_ones, normalize
from dance.batch_norm.loss_scale import LOSS_SCALE
from dance.batch_norm.names import is_moments, name_by_lines, name_sums
from dance.batch_norm.offset import Offset
from dance.batch_norm.order import CallOrder, OrderState
from dance.batch_norm.places import Places
from dance.batch_norm.stub import Stub, remove_stubs
from dance.batch_norm.transforms import TRACE, find_transform, refuse_transform

_MAX_RECOMPUTED_CALLS = 32


class LayerState(TypedDict):
    """The saved state of a `SharedLayer`, without its offsets."""

    order: OrderState
    old_calls: list[int]
    has_had_batch: bool
    matches_lines: bool
    is_of_translator: bool


@dataclass
class _Call:
    """A call of ``layer``, as its backward passes need it."""

    layer: SharedLayer
    place: int
    name: int
    spare_name: int | None  # by the other way of matching, whose offsets are kept up to date
    own_moments: Vectors
    moments: Vectors
    unbiased_variance: Tensor
    is_exact: bool
    is_single: bool

    def join_sums(self, stage: str, sums: Tensor) -> Tensor:
        offset = self.exchange_for_offset(stage, sums)
        return sums if offset is None else sums + offset

    def estimate_alone(self, sums: Tensor) -> Tensor:
        self.layer.order.note_backward(self.place)
        warnings.warn("dance: in a vectorized backward pass, BatchNorm uses this site's sums", stacklevel=1)
        return sums

    def exchange_for_offset(self, stage: str, sums: Vectors) -> Tensor | None:
        self.layer.order.note_backward(self.place)
        scale = LOSS_SCALE.read(sums[0])
        offset = self._find_difference(stage, sums if scale is None else torch._foreach_div([*sums], scale))
        return offset if scale is None or offset is None else offset * scale

    def _find_difference(self, stage: str, sums: Vectors) -> Tensor | None:
        if self.is_exact:
            sums = torch.stack([*sums])
            return self.layer.average(sums)[0].to(sums.dtype) - sums
        if self.spare_name is not None:
            self.layer.find_offset(name_sums(self.spare_name, stage)).record(sums, is_single=self.is_single)
        offset = self.layer.find_offset(name_sums(self.name, stage))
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
        self.order = CallOrder()
        self.input_kind: InputKind | None = None
        """Of its generator, if the layer of a translator may stay plain."""
        self._places = places
        self._records_lines = False
        self._matches_lines = False
        self._line_repeats: Counter[int] = Counter()  # in this step
        self._add_up = add_up
        self._calls: deque[_Call] = deque(maxlen=_MAX_RECOMPUTED_CALLS)
        self._old_calls: list[int] = []  # whose offsets new calls have yet to inherit, as `migration` says
        self._has_had_batch = False  # of more than one image, in training
        self._was_spared = False
        self._counted_batches = count_batches(module)
        remove_stubs(module)  # of an earlier run
        self._stub = Stub(module, self.normalize)
        self._stub.patches.on_undo(partial(self.set_active, False))
        self.set_active(True)

    def remove(self) -> None:
        self._stub.remove()
        if self.input_kind is not None:
            self.input_kind.close()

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

    def split_call(self, name: int) -> None:
        """Gives every second call of this name another one. The recent pairs have mixed the two."""
        self.order.alternating.add(name)
        for offset in self.offsets.values():
            offset.restart_average()

    def match_by_lines(self) -> None:
        """Shares each call with the sites that make it from the same lines, until `match_by_order`."""
        self._matches_lines = True

    def prepare_lines(self) -> None:
        """Records each call by its lines too, so that `match_by_lines` finds offsets at once."""
        self._records_lines = True

    def match_by_order(self) -> None:
        self._records_lines = False
        self._matches_lines = False

    def notice_plain_calls(self) -> None:
        """Counts the running statistics as changed if they have moved in calls that were not shared."""
        counted_batches = count_batches(self.module)
        if self.module.training and counted_batches != self._counted_batches:
            self.idle_steps = 0
        self._counted_batches = counted_batches

    def end_step(self) -> None:
        self.order.end_step()
        self._calls.clear()
        self._line_repeats.clear()
        if self.idle_steps is not None:
            self.idle_steps += 1
        for offset in set(self.offsets.values()):  # an inherited one has two names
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
        if not training or not self._is_shared(input, running_mean, weight, bias):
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

    def _is_shared(
        self, batch: Tensor, running_mean: Tensor | None, weight: Tensor | None, bias: Tensor | None
    ) -> bool:
        """Returns whether this call in train mode sees all sites. Raises ValueError if it cannot."""
        if not is_own_call(self.module, running_mean) or batch.numel() == 0:
            return False
        transform = find_transform([batch, weight, bias])
        if transform == TRACE or self._is_spared(batch, running_mean):  # a trace is an export
            return False
        if transform is not None:
            refuse_transform(transform)
        if batch.shape[1] != self.channels:
            raise ValueError(
                f"dance: {type(self.module).__name__} normalizes {batch.shape[1]} channels, but its "
                f"num_features is {self.channels}, so it cannot see all sites; correct num_features, or "
                'pass batch_norm="local"'
            )
        return True

    def _is_spared(self, batch: Tensor, running_mean: Tensor | None) -> bool:
        """Returns whether this is the layer of a translator that keeps its own statistics at test time.

        That is a layer without running statistics, or one that trains on single images, as an instance norm.
        """
        is_one_image = len(batch) == 1 and count_values(batch) > 1
        if not is_one_image and _expects_backward():
            self._has_had_batch = True
        is_instance_norm = (is_one_image or self._was_spared) and not self._has_had_batch
        if self.input_kind is None or not (running_mean is None or is_instance_norm):
            return False
        self.input_kind.watch()
        if self.input_kind.is_translator:
            self._was_spared = True
            self.offsets.clear()  # of the calls before the inputs were known
        return self.input_kind.is_translator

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
        call_name = self.order.name_call(place, has_graph=_expects_backward())
        name = call_name.encode()
        spare_name = None
        # A call without gradients may be one site's alone, as for samples, and so waits for nobody.
        is_exact = self._add_up is not None and _expects_backward()
        if is_exact:
            *moments, unbiased_variance = self._join_exactly(own, count)
        else:
            if self._old_calls and name not in self.offsets:
                migration.inherit(call_name, self._old_calls, self.offsets)
            if self._matches_lines:
                spare_name = name
                name = self._name_by_lines()
            elif self._records_lines:
                spare_name = self._name_by_lines()
            if spare_name is not None:
                self.find_offset(spare_name).record(own, is_single=count == 1)
            offset = self.find_offset(name)
            offset.record(own, is_single=count == 1)
            *moments, unbiased_variance = offset.join_moments(own, count)
        return _Call(self, place, name, spare_name, own, moments, unbiased_variance, is_exact, count == 1)

    def _name_by_lines(self) -> int:
        lines = self._places.hash_lines()
        repeat = self._line_repeats[lines]
        self._line_repeats[lines] += 1
        return name_by_lines(lines, repeat)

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

    def state_dict(self) -> LayerState:
        return {
            "order": self.order.state_dict(),
            "old_calls": list(self._old_calls),
            "has_had_batch": self._has_had_batch,
            "matches_lines": self._matches_lines,
            "is_of_translator": self.input_kind is not None and self.input_kind.is_translator,
        }

    def load_state_dict(self, state: LayerState) -> None:
        """Follows the loading of the offsets."""
        self.order = CallOrder()
        self._counted_batches = count_batches(self.module)
        self.order.load_state_dict(state["order"])
        self._old_calls = list(state["old_calls"])
        self._has_had_batch = state["has_had_batch"]
        self._matches_lines = state["matches_lines"]
        if self.input_kind is not None and state["is_of_translator"]:
            self.input_kind.is_translator = True


def _compute_moments(batch: Tensor, dtype: torch.dtype) -> Vectors:
    """Returns mean and variance. The CPU computes them in ``dtype`` only if it gets such buffers to fill."""
    unused = (None, None) if batch.dtype == dtype else batch.new_empty((2, batch.shape[1]), dtype=dtype)
    return torch.batch_norm_update_stats(batch, unused[0], unused[1], 1.0)


def _expects_backward() -> bool:
    """Reentrant checkpointing also disables gradients, but unlike ``no_grad`` those of forward mode too."""
    if torch.is_grad_enabled():
        return True
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()
