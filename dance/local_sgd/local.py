"""`LocalSGD`: the public class, which schedules the messages.

After H inner steps each rank sends its pseudo-gradient theta_start - theta, compressed. The mean over all
ranks is the gradient of an outer optimizer, whose step every rank takes from theta_start. That is one
message per H steps instead of one per step, and a codec makes it smaller.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist

import dance.distributed as dd
from dance.codecs import SPARSE, Codec
from dance.codecs import codec as to_codec
from dance.codecs.feedback import ErrorFeedback
from dance.codecs.speed import CodecSpeeds
from dance.distributed.hierarchy import GroupLike, process_group, sites_of
from dance.distributed.members import Members
from dance.distributed.model_tensors import ModelTensors, Parameters
from dance.distributed.toolkit import codec_in_words, gather_nbytes, group_and_state, keep_pace
from dance.local_sgd import checks
from dance.local_sgd.averager import as_codec
from dance.local_sgd.choice import Choice, candidates
from dance.local_sgd.learning import SKETCH_NUMEL, Learning, by_site
from dance.local_sgd.limits import (
    Limits,
    check_arguments,
    check_initialised,
    check_low_memory,
    check_low_rank,
)
from dance.local_sgd.message import Message
from dance.local_sgd.model import TrackedModel
from dance.local_sgd.outer import averaging, is_elementwise
from dance.local_sgd.replica import LocalReplica
from dance.local_sgd.resumable import Resumable
from dance.local_sgd.vectors import Spans, count, even_parts, pieces_of, sample, whole_parts
from dance.plan import CHUNK_NUMEL


class LocalSGD(Resumable):
    """Averages a model over the ranks of ``group`` every ``every`` steps.

    Example:
        >>> local = dance.local_sgd.LocalSGD(model, every=20, codec="int8")
        >>> for batch in data:
        ...     loss(model, batch).backward(); optimizer.step(); optimizer.zero_grad()
        ...     local.step()
        >>> local.sync()

    The constructor copies parameters and buffers from the group's rank 0, and sends only those that differ.
    After each `sync` the parameters are bit-identical at all ranks. Parameters and persistent floating-point
    buffers are sent only if they change; buffers are sent uncompressed. Layers may be frozen, unfrozen,
    replaced, wrapped and loaded at any time. To copy or pickle this object, do so together with the module.

    Args:
        parameters: A module, ``module.named_parameters()`` or a mapping of names to tensors, with equal names
            and shapes at all ranks. Trained ones are float32, float16 or bfloat16, on one device.
        every: Inner steps between two messages. With "auto" the ranks choose the interval, and the delay
            unless you give one, from the measured link, step time and divergence.
        delay: Inner steps between sending and the outer step, so that no rank waits for the network. The
            model is sent in ``every // delay`` equal parts, one after another. Ranks then differ until
            `sync`.
        codec: A codec, its string, a policy or "auto", for the pseudo-gradients.
        low_rank: Send each matrix as two factors of this rank, in ``codec``, a dense one such as
            "eden:bits=2". Every rank sends its factors to all others, so this suits few ranks.
        sync_codec: The codec of `sync`, which then also sends the residuals in full. By default `sync` is an
            ordinary message.
        outer_optimizer: Makes a torch optimizer from a list of float32 tensors, such as `diloco`. The default
            is plain averaging; with topk or dgc its learning rate is above 1 and residuals decay.
        decay: Factor of the residuals after each round; by default 0.95 for topk and dgc, else 1.
        feedback: Whether encoding errors are added to the next pseudo-gradient, or the `ErrorFeedback` that
            does so. A round that is sent uncompressed drops them.
        low_memory: Keep 2 bytes a parameter instead of 8: the shared weights are bfloat16, and encoding
            errors stay in each rank's own weights. Ranks then differ until `sync`, which sends int8 or finer.
        group: The process group; None for the default one. Or the sites, one in each row, as a 2-D
            `DeviceMesh` or as lists of ranks.
        hierarchical: Send one model's bytes from each site, and make one automatic choice for all its ranks.
            A site is the ranks over which the model is sharded or wrapped in DDP, or else a row of ``group``
            or a machine of torchrun. All its ranks make a `LocalSGD`, also if ``group`` has one of each site.
        members: Replaces ``group`` for independently started nodes. Training continues when a node is lost; a
            restarted one copies the others' model and `round`, so end the loop by `round`. A node with
            non-finite weights is reset to the shared model (docs/elastic.md).
        steps: With ``every="auto"``, the inner steps of the whole run.
        deadline: With ``every="auto"``, the end of the run: seconds from now, a timedelta, a datetime, or a
            string such as "18:00".
        budget: With ``every="auto"``, the bytes that a rank may send, startup included: a number, or a string
            such as "500 MB" or "2 GB a day".
        clock: Returns seconds since 1970.

    Attributes:
        round: Number of completed rounds.
        bytes_sent: Bytes that this rank has sent: startup, packets and gloo's framing. With sites, only those
            sent to other sites.
        raw_bytes: Bytes that its messages would have taken uncompressed.
        every, delay, codec: May be set between steps, to the same values at all ranks.

    Raises:
        ValueError: For an invalid argument; at all ranks if they differ in settings, names or shapes.
    """

    # Defaults, also for pickles of earlier versions.
    sync_codec: Any = None
    _told_unsent = False  # whether `sync` has warned about large residuals
    _least, _wait_s = 1, 600.0  # with fewer nodes than this, wait this long for more
    _parts: tuple[Any, list[Spans]] = (None, [])  # cache of `_divided`: its key, and the spans of each part

    def __init__(
        self,
        parameters: Parameters,
        *,
        every: int | Literal["auto"],
        delay: int | None = None,
        codec: str | Codec | Any = "int8",
        low_rank: int | None = None,
        sync_codec: str | Codec | None = None,
        outer_optimizer: Callable[[list[torch.Tensor]], torch.optim.Optimizer] | None = None,
        decay: float | None = None,
        feedback: bool | ErrorFeedback = True,
        low_memory: bool = False,
        group: GroupLike = None,
        hierarchical: bool = True,
        members: Members | None = None,
        steps: int | None = None,
        deadline: float | str | datetime | timedelta | None = None,
        budget: float | str | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        limits = Limits.of(steps, deadline, budget, clock())
        check_arguments(every, delay, decay, outer_optimizer, feedback, limits)
        if members is not None and group is not None:
            raise ValueError("local_sgd: members make their own groups; pass them or a group, not both")
        self._atomic = members is not None
        if low_memory:
            check_low_memory(decay, outer_optimizer, feedback, atomic=self._atomic)
        if low_rank is not None:
            check_low_rank(low_rank, every, as_codec(codec))
        if members is None:
            check_initialised()
        self._model = model = TrackedModel(parameters, ModelTensors.of("local_sgd", parameters))
        self.every, self.delay = 1 if every == "auto" else every, delay or 0
        self.codec, self.decay, self._low_rank = as_codec(codec), decay, low_rank
        self.sync_codec = None if sync_codec is None else to_codec(sync_codec)
        self._low_memory, self._folds = low_memory, low_memory and feedback is True
        if feedback is True and not low_memory:  # residuals fit any codec that a policy may choose
            feedback = ErrorFeedback(self.codec if isinstance(self.codec, Codec) else "int8")
            self._owns_feedback = True
        self.feedback = feedback if isinstance(feedback, ErrorFeedback) else None
        # Ranks that differ in these would deadlock, or continue from different means.
        settings = {"every": every, "delay": delay, "codec": codec_in_words(self.codec), "decay": decay}
        settings["outer_optimizer"] = "given" if outer_optimizer else "left out"
        settings |= {"feedback": str(bool(feedback)), "low_memory": str(low_memory)}
        settings |= {"sync_codec": str(self.sync_codec), "low_rank": low_rank}
        settings |= (
            {"hierarchical": str(hierarchical), "group": str(sites_of(group))} if members is None else {}
        )
        settings |= {"steps": steps, "deadline": str(deadline is not None), "budget": budget}
        codecs = candidates(codec) if every == "auto" else ()
        self.round = self.bytes_sent = self.raw_bytes = self._since = 0
        self._message = None
        self._trained, self._group = set(), process_group(group)
        with self._inference_mode():
            if members is None:
                self._begin(settings, group, hierarchical=hierarchical)
            else:
                self._replica = LocalReplica(self, members, settings)
                model.check_shards(self._group)
            self._check_ddp((each for _, each in model.modules()), automatic=every == "auto")
            model.agree_on_all()
            self._make_start(model.weights())
        self._has_rule = outer_optimizer is None
        self._make_outer = outer_optimizer or averaging
        self.outer_optimizer = self._make_outer(list(self._start.values()))
        if isinstance(self.codec, Codec):
            self._check_momentum(self.codec)
        self._learning = None
        if every == "auto":
            sizes, world = self._sizes(), self._senders()
            sent = (
                int(self._most(self.bytes_sent))
                if budget is not None and members is None
                else self.bytes_sent
            )
            encodes = group_and_state(self._everyone())[1].route(model.device)[0]
            speed_of = partial(CodecSpeeds().of, feedback=True, device=str(encodes))
            self._learning = Learning(sizes, world, codecs, delay, limits, clock, None, speed_of, sent)
            self._follow(self._learning.choice)
        if self._replica is not None:
            self._replica.recovery.attach(self._replica)

    def step(self) -> bool:
        """Counts an inner step, and sends and takes outer steps when they are due.

        Returns:
            True after every ``every`` steps, when a round ends; without a delay an outer step was then taken.

        Raises:
            NonFiniteError: At all ranks, if any rank's weights were not finite; nothing has changed.
            ValueError: At all ranks, if they were resumed from different rounds or hold different layers.
        """
        return self._timed_step() if self._replica is None else self._replica.step(self._timed_step)

    def _timed_step(self) -> bool:
        if self._learning is None:
            return self._step()
        keep_pace(self._model.device)  # or the clock would measure only kernel launches
        self._learning.entered()
        if self._learning.limits_are_new:
            self._receive()
            self._learning.agree_on_limits(self._most)
            self._follow(self._learning.choice)
        ended = self._step()
        self._learning.left()
        return ended

    @property
    def done(self) -> bool:
        """Whether the run has reached its ``steps`` or its ``deadline``; the same at all ranks."""
        return self._learning is not None and self._learning.is_over

    @property
    def members(self) -> Members | None:
        """The ``members`` passed to the constructor."""
        return None if self._replica is None else self._replica.recovery.members

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes that currently train together; without ``members`` the ranks of the group."""
        if self._replica is None:
            return tuple(range(dist.get_world_size(self._state_group())))
        return self._replica.recovery.roster.nodes

    def close(self) -> None:
        """With ``members``: leaves the run; the other nodes continue."""
        if self.members is not None:
            self.members.close()

    def rejoin(self, state: Mapping[str, Any]) -> None:
        """Loads this node's snapshot; with ``members`` all nodes then resume from the newest model."""
        self.load_state_dict(state)
        if self._replica is not None:
            self._replica.meet()

    def _step(self) -> bool:
        self._look()
        if self._message is not None:
            self._message.steps -= 1
            if self._message.steps <= 0:
                self._receive()
        self._since += 1
        if self.delay:
            self._send_part()
        if self._since < self.every:
            return False
        if self.delay:
            self._end_round()
        else:
            self._synchronize(None)
        return True

    def _look(self) -> None:
        """Records which parameters an inner step may have changed; the first call checks for misuse."""
        self._trained.update(self._model.active())
        if self._checked:
            return
        self._checked, resuming, self._resuming = True, self._resuming, None
        self._check_ddp(checks.all_ddp_modules(), automatic=self._learning is not None)
        if resuming is not None:
            resuming.check(self._model.loaded, self._sample_weights())
        elif not self.round and not self._since and not self._model.loaded and not self._is_exact():
            checks.check_first_step(self._origin, self._sample_weights())

    def _is_exact(self) -> bool:
        """Returns whether one round moves all ranks to their mean, with at least the precision of int8."""
        fine = isinstance(self.codec, Codec) and self.codec.packet_nbytes(CHUNK_NUMEL) >= CHUNK_NUMEL
        return fine and not self._low_rank and not self._has_momentum()

    def sync(self) -> None:
        """Ends the round now and makes the model equal at all ranks; all ranks call it.

        Call it before you evaluate, export or save one model for all ranks, and at the end of training. It
        changes parameters and buffers in place, and warns once if the unsent residuals are large.

        Raises:
            NonFiniteError: At all ranks, if any rank's weights are not finite; nothing has changed.
        """
        if self._replica is None:
            self._sync()
        else:
            self._replica.sync(self._sync)

    def _sync(self) -> None:
        self._look()
        codec = self.sync_codec
        if codec is None and self._folds:  # the encoding error of this message is lost
            codec = self.codec if self._is_exact() else to_codec("int8")
        if codec is not None and self.feedback is not None:
            self._receive()
            self._trained.update(filter(self.feedback.has_residual, self._start))
        self._synchronize(codec)
        feedback = self.feedback
        if codec is None and not self._told_unsent and feedback and feedback.has_any_residual(self._start):
            device = next(each.device for each in map(feedback.residual, self._start) if each is not None)
            residuals = self._sample(self._residuals(feedback, device)[0])
            self._told_unsent = checks.check_unsent(
                self._origin - self._sample(self._start_vector), residuals
            )

    @property
    def in_sync(self) -> bool:
        """Whether all ranks hold the same model, as after `sync`; the same at all ranks."""
        return not self._since and self._message is None and not (self._folds and self._folded)

    def _synchronize(self, codec: Codec | None) -> None:
        """Sends the whole model, with ``codec`` if one is given, waits for it and ends the round."""
        self._receive()
        self._exchange(codec)
        self._folded = codec is None
        self._end_round()
        if self._learning is not None:
            self._learning.left()

    def _end_round(self) -> None:
        self.round += 1
        self._since = 0

    def _exchange(self, codec: Codec | None, *, refused: bool = False) -> None:
        """Sends the whole model and takes its outer step; first realigns the ranks if they ``refused``."""
        with self._inference_mode():
            if not refused:
                message = self._send_measured(self._whole(), buffers=True, codec=codec)
                self._land(message)
                if not message.refused:
                    self._learn(message, measures=codec is None)
                    return
            before = self.bytes_sent
            self._realign()
            message = self._send(self._whole(), buffers=True, codec=codec)
            self._land(message)
        if message.refused:
            raise ValueError(
                "local_sgd: the ranks are about to send with different codecs; set codec, every and delay "
                "alike at all ranks, and call step and sync at all of them"
            )
        if self._learning is not None:
            self._learning.resized(self._sizes(), self.bytes_sent - before)

    def _send_part(self) -> None:
        """Sends the part of the parameters that is due after this step, if there is one."""
        most = max(1, self.every // self.delay)
        due = self._since * most // self.every
        if not (self._since - 1) * most // self.every < due <= most:
            return
        if due > len(self._divided(most)) and due < most:
            return
        self._receive()  # a message is still pending if every or delay was reduced
        parts = self._divided(most)
        with self._inference_mode():
            part = parts[due - 1] if due <= len(parts) else {}
            self._message = self._send_measured(part, buffers=due == most, delay=self.delay)
        self._folded = True

    def _divided(self, most: int) -> list[Spans]:
        # Other outer optimizers than `OuterSGD` may need whole tensors.
        divide = (
            even_parts if is_elementwise(self.outer_optimizer) and not self._whole_tensors else whole_parts
        )
        key = most, divide, self._whole()
        if self._parts[0] != key:
            self._parts = key, divide(self._whole(), most)
        return self._parts[1]

    def _receive(self) -> None:
        """Takes the outer step of the pending message, if there is one."""
        message, self._message = self._message, None
        if message is None:
            return
        with self._inference_mode():
            self._land(message)
        if message.refused:
            self._exchange(None, refused=True)
            return
        if self._skipped and self.feedback is not None:
            self.feedback.forget_step()
        self._learn(message, measures=True)

    def _send_measured(self, part: Spans, **options: Any) -> Message:
        """Calls `_send`; with ``every="auto"`` also gathers the ranks' measurements when they are due."""
        learning = self._learning
        if learning is None or not part or not learning.wants_row():
            return self._send(part, **options)
        weights, group = self._model.weights(), self._everyone()
        world = dist.get_world_size(group)
        known = {name: span for name, span in self._own(part).items() if self._fits(weights[name], name)}
        samples = (
            sample(each, SKETCH_NUMEL)
            for each in (self._start_vector.pieces(known), pieces_of(weights, known))
        )
        device = group_and_state(group)[1].device
        row = learning.row([torch.sub(*samples).nan_to_num_(0.0, 0.0, 0.0)]).to(device)
        rows = row.new_empty(world, len(row))
        gathering = dd.all_gather_into_tensor(rows, row, group, async_op=True, hierarchical=False)
        assert gathering is not None
        message = self._send(part, **options)
        message.works, message.rows, message.at = [gathering, *message.works], rows, learning.steps
        message.bytes_sent += gather_nbytes(0, world)
        return message

    def _learn(self, message: Message, *, measures: bool) -> None:
        """Measures a completed message, and switches to the best choice when the round allows it."""
        learning = self._learning
        if learning is None:
            return
        if message.rows is not None:
            levels = self._levels()
            learning.learn(
                message.rows if levels is None else by_site(message.rows, levels.sites), message.at
            )
        numel = math.ceil(count(message.spans) * (1.0 if self._sharded else self._share()))
        learning.arrived(to_codec(self.codec), numel if measures else 0, message)
        # Finish the round so that all parts are sent equally often, unless the new interval is far shorter.
        late = message.update is not None and message.update.before is not None and self.delay > 0
        parts = len(self._divided(max(1, self.every // self.delay))) if late else 0
        if not 0 < self._since * parts // self.every < parts or 4 * learning.choice.every <= self.every:
            self._follow(learning.choice)

    def _follow(self, choice: Choice) -> None:
        """Starts a round with ``choice`` if it differs from the current one; no message may be pending."""
        before = self.codec, self.every, self.delay
        if before == (choice.codec, choice.every, choice.delay):
            return
        if isinstance(before[0], SPARSE) and not isinstance(choice.codec, SPARSE) and self.feedback:
            # A dense codec would apply a sparse codec's whole residual at once, which undoes progress.
            for name in self._start:
                if (residual := self.feedback.residual(name)) is not None:
                    residual.zero_()
        self.codec, self.every, self.delay = choice.codec, choice.every, choice.delay
        self._since = 0

    def forget_step(self, applied: float = 0.0) -> None:
        """Reverts the last outer step's change to the residuals, if your outer optimizer skipped that step.

        Call it after `sync` or `step`, at all ranks. After an inner step it does nothing, because inner steps
        change no residual. With a delay a skipped step is reverted automatically.

        Args:
            applied: The factor by which the pseudo-gradient was scaled, if it was clipped instead.
        """
        landed = not self._since and self._message is None
        if self.feedback is not None and landed and (self._skipped or applied):
            self.feedback.forget_step(applied)
