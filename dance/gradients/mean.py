"""`GradientMean`: the codec and the residuals of some parameters, and how these follow the script."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, TypedDict, cast

import torch
from torch import Tensor
from torch.futures import Future
from torch.optim import Optimizer

from dance.base.snapshot import unwrap_snapshot
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.feedback_snapshot import FeedbackSnapshot
from dance.distributed.devices.device_packets import coding_device
from dance.distributed.devices.staging import copy_to_host
from dance.distributed.engine.buffers import make_placeholder
from dance.distributed.engine.call_stats import NonFiniteCalls
from dance.distributed.groups.connections import link_stats
from dance.lowrank.budget import Budget
from dance.lowrank.discards import DiscardSnapshot, DiscardWatch
from dance.lowrank.look_ahead import LookAhead, LookAheadSnapshot
from dance.lowrank.masks import has_script_hook, is_pruned
from dance.lowrank.moves import get_local_weights
from dance.lowrank.outlook import Outlook
from dance.lowrank.peers import Peers
from dance.lowrank.planner import Gradients
from dance.lowrank.reducer import Reducer, ReducerSnapshot
from dance.lowrank.rollback import RollbackWatch
from dance.lowrank.settings import LowRankCodec, Setting, is_low_rank, may_be_late
from dance.pace.report import Pace

_LOG = logging.getLogger("dance.lowrank")


class MeanSnapshot(TypedDict, total=False):
    """The entries of `GradientMean.save`. Checkpoint libraries do not flatten the tuples.

    A new mean has only residuals, so it can be the target of any save of torch.distributed.checkpoint.
    """

    residuals: FeedbackSnapshot
    low_rank: tuple[ReducerSnapshot]
    look_ahead: tuple[LookAheadSnapshot]
    discards: tuple[DiscardSnapshot]
    masked: tuple[str, ...]


def make_residuals(*, undo: bool) -> ErrorFeedback:
    """Returns a holder of residuals. Its codec is never used, but `reshard` compares it with stored ones."""
    residuals = ErrorFeedback("int8", undo=undo)
    residuals.begin_step()
    return residuals


class GradientMean:
    """The state of the mean of a model's gradients at one rank.

    A trigger calls `begin_pass` before it sends the gradients of a backward pass, and `end_pass` afterwards.
    Under "lowrank" it also calls `choose_setting`, `start_tiles` for the gradients, and
    ``low_rank.finish_step``.

    Args:
        codec: A codec, a policy or "lowrank", or the text of one.
        look_ahead: That of the model's optimizers. Several means may share it, and the ``pace``.
        feedback: Whether to keep residuals; None keeps them for the codecs that want them.
        undo: Whether to copy the residuals before each step, so that a skipped step can be taken back.

    Attributes:
        params: By name.
        budget: By which "lowrank" divides its bits among the parameters.
        loss_scale: That of the residuals, if it is known.
        masked: The parameters whose gradients the script masks. They keep no residual: masks may change.
        checked_names: Those that have been searched for pruned weights.
        fine_names: Those that need a fine codec in this pass. The set is replaced only if it changes.
    """

    def __init__(
        self,
        codec: Any,
        *,
        look_ahead: LookAhead | None,
        pace: Pace,
        feedback: bool | None = None,
        undo: bool = True,
    ) -> None:
        self.look_ahead = look_ahead
        self.pace = pace
        self.params: dict[str, Tensor] = {}
        self.budget = Budget([])
        self.residuals = make_residuals(undo=undo)
        self.low_rank = Reducer()
        self.discards = DiscardWatch()
        self.loss_scale: float | None = None
        self.masked: set[str] = set()
        self.checked_names: set[str] = set()
        self.fine_names: set[str] = set()
        self.is_closed = False
        self._feedback = feedback
        self._rollback = RollbackWatch()
        self._nonfinite = NonFiniteCalls()  # of the last step, if they have changed residuals
        self._last_checked: set[str] = set()  # the names that the last pass has added to `checked_names`
        self._has_begun = False
        self.codec = codec

    @property
    def codec(self) -> Any:
        """The codec, the policy or the settings of "lowrank". All ranks may set it between two steps."""
        return self._codec

    @codec.setter
    def codec(self, codec: Any) -> None:
        self._codec = self._resolve(codec)
        if isinstance(self._codec, LowRankCodec):
            self.residuals.undo = False  # it needs no copy to skip a step that is not finite

    def _resolve(self, codec: Any) -> Any:
        """Returns the value that ``codec`` names. Raises ValueError if it does not suit the options."""
        if isinstance(codec, str) and codec != "auto":
            codec = LowRankCodec.parse(codec) if is_low_rank(codec) else to_codec(codec)
        if isinstance(codec, Codec) and self._feedback and not codec.bounded:
            raise ValueError(f"attach: {codec} leaves residuals unbounded; pass feedback=False")
        if isinstance(codec, LowRankCodec) and self._feedback is False:
            raise ValueError(f"attach: {codec} does not converge without feedback; leave that out")
        if isinstance(codec, LowRankCodec) and self.look_ahead is None:
            raise ValueError(
                f"attach: the codec {str(codec)!r} needs the optimizer, whose steps make up for its delay; "
                "pass optimizer=optimizer, or a list of all optimizers of this model"
            )
        return codec

    def keeps_residual(self, codec: object) -> bool:
        """Returns whether the encoding errors of a codec, a policy or a method are kept as residuals."""
        if not isinstance(codec, Codec):
            return self._feedback is not False
        return codec.wants_feedback if self._feedback is None else self._feedback and codec.bounded

    @property
    def leaves_residuals(self) -> bool:
        """Whether the present codec does."""
        return self.keeps_residual(self._codec) and not isinstance(self._codec, Uncompressed)

    def watch(
        self, model: torch.nn.Module, params: Mapping[str, Tensor], optimizers: Iterable[Optimizer]
    ) -> None:
        """Follows the loads of ``model``, and the steps of ``params``, in place of any earlier ones."""
        self.params = dict(params)
        self.discards.bind(params, optimizers)
        self._rollback.bind(model, params)

    def close(self) -> None:
        """Undoes `attach`; all ranks call it between the same steps.

        The optimizers and the layers are as before, and gradients travel uncompressed. `stats` and
        `state_dict` keep working.
        """
        self.is_closed = True
        self.discards.close()
        self._rollback.close()
        if self.look_ahead is not None:
            self.look_ahead.close()

    # ------------------------------------------------------------------------------------------------ passes

    @property
    def was_finite(self) -> bool:
        """False if the last pass was not finite, and has therefore left its residuals alone."""
        return self.low_rank.was_finite

    def begin_pass(self, loss_scale: float | None, *, has_gradients: bool = True) -> None:
        """Takes out of the residuals what the script has skipped, discarded, rolled back or masked.

        Args:
            loss_scale: That of this pass, if it is known. The residuals are converted to it.
            has_gradients: False at a rank that only keeps the others company, as in DDP's ``join``.
        """
        self._has_begun = True
        self._review_last_step()
        self._last_checked = set()
        replaced_names = self._rollback.begin_pass()
        self.drop_residuals(replaced_names)
        if replaced_names and self.leaves_residuals:
            _LOG.warning("dance: the model has loaded other weights, so their unsent gradients are dropped")
        if has_gradients:
            self._follow_discards()
        self.low_rank.drop_late(self.masked - self.fine_names)
        self._clear_residuals(self.masked)
        self.follow_loss_scale(loss_scale)
        if self.fine_names != (fine_names := self.masked | self.discards.habitual):
            self.fine_names = fine_names
        has_other_log = self.residuals.drops == self.residuals.undo  # as after a change to "lowrank"
        if (
            has_other_log or not self.discards.is_accumulating
        ):  # passes that accumulate are forgotten together
            self._begin_step()
        self.discards.last_names = set()

    def find_suspects(self, params: Mapping[str, Tensor], read_grad: Callable[[str], Tensor]) -> list[str]:
        """Returns the gradients with zeros after a hook, or in their first finite pass at pruned weights.

        Args:
            params: The tensors whose hooks act on the gradients, by name.
            read_grad: Returns this rank's gradient for its own weights of a parameter.
        """
        has_candidates = has_script_hook(*params.values()) or not self.checked_names.issuperset(params)
        if not has_candidates or isinstance(self._codec, Uncompressed):
            return []
        suspects = []
        for name, param in params.items():
            if has_script_hook(param):
                is_suspect = not read_grad(name).all()
            elif name in self.checked_names:
                continue
            else:
                is_suspect = is_pruned(get_local_weights(self.params[name]), read_grad(name))
                self.checked_names.add(name)
                self._last_checked.add(name)
            if is_suspect:
                suspects.append(name)
        return suspects

    def end_pass(self, names: Collection[str], bits: float | None) -> None:
        """Notes that ``names`` have got their mean gradient, by "lowrank" if it has ``bits``."""
        self.discards.note_averaged(names)
        if self.look_ahead is not None:
            self.look_ahead.note_pass(bits)

    def _review_last_step(self) -> None:
        """Undoes the last step if it had a gradient that was not finite: a GradScaler has skipped it."""
        self.low_rank.read_last_step()
        has_spoiled_residuals = self._has_spoiled_residuals()
        if has_spoiled_residuals or not self.was_finite:
            self.checked_names -= self._last_checked  # a mask turns infinity into NaN, and not into zero
        if has_spoiled_residuals:
            self._restore(applied=0.0)
            self.discards.forget()

    def _has_spoiled_residuals(self) -> bool:
        return bool(self._nonfinite)

    def _follow_discards(self) -> None:
        """Takes the gradients that the script has cleared without a step out of the residuals."""
        names = self.discards.begin_pass(was_finite=self.was_finite)
        if self.residuals.undo and self.discards.last_names and names >= self.discards.last_names:
            self._restore(applied=0.0)
        else:
            self.drop_residuals(names)

    def _begin_step(self) -> None:
        """Marks the state to which `_restore` returns."""
        self.residuals.begin_step()

    def _restore(self, applied: float) -> None:
        self.low_rank.drop_late(self.params)
        self.residuals.forget_step(applied)
        self._nonfinite.clear()

    def forget_step(self, applied: float = 0.0) -> None:
        """Restores the residuals from before the last step.

        Call it on all ranks, before the next backward pass. Steps with non-finite gradients, and those that a
        torch optimizer has skipped, are forgotten automatically.

        Args:
            applied: The fraction of the step that was applied: max_norm / norm for a clipped one.
        """
        self._restore(applied)
        if self.residuals.undo:
            self.discards.forget()

    def drop_residuals(self, names: Collection[str]) -> None:
        """Clears the residuals of ``names``, and makes all ranks drop their late directions."""
        self.low_rank.drop_late(names)
        self._clear_residuals(names)

    def _clear_residuals(self, names: Collection[str]) -> None:
        for name in filter(self.residuals.has_residual, names):
            self.residuals.residual(name).zero_()

    def follow_loss_scale(self, loss_scale: float | None) -> None:
        """Converts the residuals, and the magnitudes that the codec expects, to the next gradients' scale."""
        if loss_scale is not None and 0.0 < loss_scale < math.inf:
            self.rescale(loss_scale / (self.loss_scale or loss_scale))
            self.loss_scale = loss_scale

    def rescale(self, factor: float) -> None:
        """Multiplies all residuals by ``factor``, for a loss scale that has changed.

        That of a GradScaler needs no such call, if it steps an optimizer of the model's own parameters. A
        change that you report nevertheless counts only once.
        """
        if factor == 1.0:
            return
        self._review_last_step()
        self.low_rank.rescale(factor)
        self.residuals.rescale(factor)
        self.discards.last_names = set()  # their pass cannot be undone now, so a discard drops all of it
        if self.loss_scale is not None:
            self.loss_scale *= factor

    # ----------------------------------------------------------------------------------------------- lowrank

    @property
    def setting(self) -> Setting:
        """The setting that the rate has chosen last."""
        return Setting(self.low_rank.rate.bits, self.low_rank.rate.wait)

    @property
    def bits(self) -> float | None:
        """The present rate; None unless the codec is "lowrank"."""
        return (self.codec.bits or self.setting.bits) if isinstance(self.codec, LowRankCodec) else None

    @property
    def floor_bits(self) -> float:
        """The lowest automatic rate of a step that waits for everything."""
        return self.budget.choose_floor_bits(under_muon=self._follows_muon)

    @property
    def _follows_muon(self) -> bool:
        return self.look_ahead is not None and self.look_ahead.follows_muon

    def choose_setting(
        self,
        codec: LowRankCodec,
        peers: Peers,
        device: torch.device,
        find_max_bits: Callable[[], float] | None = None,
    ) -> None:
        """Begins a step of "lowrank", at a rate that ``find_max_bits`` may bound."""
        outlook = Outlook(
            floor_bits=self.floor_bits,
            compute_s=self.pace.clock.compute_s,
            allows_late=not self._follows_muon,  # it amplifies the weak directions, which are the late ones
            find_max_bits=find_max_bits,
        )
        self.low_rank.begin_step(codec, outlook, peers, device)

    def start_tiles(
        self,
        names: tuple[str, ...],
        shapes: Sequence[torch.Size],
        grads: Tensor,
        peers: Peers,
        *,
        weight: float,
        key: str | None = None,
    ) -> Future[Tensor]:
        """Starts to replace the flat ``grads`` of ``names`` by the peers' sum of ``weight`` times them.

        With a ``key`` their residuals lie in one array of that name. The future completes with the step, if
        not earlier.
        """
        sizes = [shape.numel() for shape in shapes]
        device = coding_device(grads.device)
        if key is None:
            residuals = self._open_residuals(names, sizes, device)
        else:
            residuals = self._open_residuals([key], [len(grads)], device)[0].split_with_sizes(sizes)
        gradients = Gradients(
            names=names, shapes=shapes, values=grads, residuals=residuals, budget=self.budget
        )
        return self.low_rank.start(gradients, peers, weight=weight)

    def _open_residuals(
        self, keys: Sequence[str], sizes: Sequence[int], device: torch.device
    ) -> Sequence[Tensor]:
        """Returns flat residuals on ``device`` for a change in place; new ones are zero."""
        residuals = []
        for key, numel in zip(keys, sizes, strict=True):
            residual = self.residuals.residual(key)
            if residual is None or residual.device != device or residual.shape != (numel,):
                like = make_placeholder(numel, torch.float32, device)
                residual = self.residuals.get_or_create(key, like).to(device)
                self.residuals.put("residual", key, residual)
            residuals.append(residual)
        self.residuals.touch(keys)
        self.residuals.save(keys, None)  # `forget_step` must know the keys; "lowrank" keeps no copies
        return residuals

    # -------------------------------------------------------------------------------------------- statistics

    def read_figures(self) -> dict[str, Any]:
        """Returns the statistics of the codec, the pace and the links. Each channel counts its own bytes."""
        figures: dict[str, Any] = {}
        if self.bits is not None:
            figures["bits"] = self.bits
        if may_be_late(self.codec):
            figures["wait"] = self.setting.wait if self.codec.wait == "auto" else self.codec.wait
        return figures | self.pace.stats() | link_stats(group=None)

    # ---------------------------------------------------------------------------------------------- snapshot

    def save_own(self) -> MeanSnapshot:
        """Returns copies of the residuals on the CPU, and what is known of the script's habits."""
        self._review_last_step()
        self.low_rank.settle()
        residuals = unwrap_snapshot(self.residuals.make_snapshot(copy_to_host))
        snapshot = MeanSnapshot(residuals=cast(FeedbackSnapshot, residuals))
        if (discards := self.discards.state_dict(was_finite=self.was_finite)) is not None:
            snapshot["discards"] = (discards,)
        if self.masked:
            snapshot["masked"] = tuple(sorted(self.masked))
        return snapshot

    def load_own(self, snapshot: MeanSnapshot) -> None:
        """Loads those entries as copies. Raises ValueError, with nothing changed, for invalid residuals."""
        if "residuals" in snapshot:
            self.residuals.load_state_dict(snapshot["residuals"])
        self.discards.load_state_dict(*snapshot.get("discards", ()))
        self.masked = set(snapshot.get("masked", ()))
        self._last_checked = set()
        self._nonfinite.clear()
        self.trust_residuals()

    def trust_residuals(self) -> None:
        """Notes that the residuals belong to the weights of the next pass, whatever is loaded until then."""
        self._rollback.trust_residuals()

    def save(self) -> MeanSnapshot:
        """Returns `save_own`, with the bases and the look-ahead, which are equal at all replicas."""
        snapshot = self.save_own()
        if self.look_ahead is not None and self._has_begun:
            snapshot["low_rank"] = (self.low_rank.state_dict(),)
            snapshot["look_ahead"] = (self.look_ahead.state_dict(),)
        return snapshot

    def load(self, snapshot: MeanSnapshot) -> None:
        """Loads a result of `save`. Bases that it lacks start anew, which takes a few steps."""
        self.load_own(snapshot)
        self.loss_scale = None  # the residuals have that of the next pass
        self.low_rank = Reducer(*snapshot.get("low_rank", ()))
        if self.look_ahead is not None:
            self.look_ahead.load_state_dict(*snapshot.get("look_ahead", ()))
        self._has_begun = "low_rank" in snapshot
        self._begin_step()  # `forget_step` must not go back before the snapshot
