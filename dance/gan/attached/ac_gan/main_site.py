"""A rank 0 that is both the G-Node and one of its D-Nodes.

The script's thread runs the G-Node whenever its own D-Node needs a reply. So the generator is ``lag`` updates
behind the script within an epoch, and has all of them after the epoch. A direct site waits
for each update.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from msgspec import structs

from dance.distributed.recovery import Roster
from dance.gan.attached.ac_gan import protocol
from dance.gan.attached.ac_gan.d_node import DNode
from dance.gan.attached.ac_gan.g_node import GNode
from dance.gan.attached.ac_gan.mailboxes import Uplink
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.ac_gan.stub.hosted import HostedGenerator
from dance.gan.attached.base.model_set import State
from dance.gan.attached.base.modes import read_hyperparameters, set_hyperparameters
from dance.gan.attached.base.role import MAIN_RANK
from dance.gan.attached.cluster.groups import RunStatus
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.links.peer_links import Links
from dance.gan.common import trees


class _LocalUplink(Uplink):
    """Hands messages to the G-Node of this process, which works only within ``run``."""

    def __init__(
        self, links: Links, setup: RankSetup, g_node: GNode, run: Callable[[Callable[[], object]], None]
    ) -> None:
        super().__init__(links, setup.cluster)
        self._g_node = g_node
        self._mailboxes = g_node.mailboxes
        self._run = run

    @property
    def clock_offset_s(self) -> None:
        return None

    def _open(self, roster: Roster, neighbours: Collection[int]) -> None:
        self._g_node.rebuild(roster)

    def _transmit(self, messages: list[protocol.SiteMessage]) -> None:
        for message in map(_copy_inputs, messages):
            if isinstance(message, protocol.Question) and message.is_aside:
                self._run(partial(self._mailboxes.answer_aside, MAIN_RANK, message))
            else:
                self._mailboxes.queues[MAIN_RANK].append(message)

    def ask(self, questions: Sequence[protocol.Question]) -> list[protocol.Answer]:
        """Also waits for updates without a query."""
        answers = super().ask(questions)
        if not answers and not questions[0].is_aside:
            self._run(partial(self._serve_while, self._mailboxes.queues[MAIN_RANK].__len__))
        return answers

    def _fetch(self) -> list[protocol.Reply]:
        replies = self._mailboxes.main_replies
        if not replies:
            self._run(partial(self._serve_while, lambda: not replies))
        return [_copy_samples(replies.pop(0))]

    def _serve_while(self, condition: Callable[[], object]) -> None:
        while condition():
            self._g_node.serve()


class MainSite(DNode):
    trains_on_leaving = True
    _generator_class = HostedGenerator
    _generator: HostedGenerator

    def __init__(self, setup: RankSetup, links: Links, sharing: type[Sharing], g_node: GNode) -> None:
        with g_node.mailboxes.standby.pause():
            super().__init__(
                replace(setup, progress=replace(g_node.progress)), links, sharing, g_node.sectors
            )
            g_node.admit_main()
        links.progress = self.progress
        setup.cluster.hand_over(self, self.progress)
        self._g_node = g_node
        self._uplink = _LocalUplink(links, setup, g_node, self._run_g_node)
        self.models = setup.models
        self.missed_steps = self._g_node.missed_steps
        self.lasting_rules = g_node.lasting_rules
        self._is_serving = False
        [self._g_optimizer] = setup.generators.optimizers
        self._hooks.append(self._g_optimizer.register_step_post_hook(self._take_leftover))

    def _take_leftover(self, *_: object) -> None:
        """A step of the script after its loop takes the leftover, which this site must not send again."""
        if not self._is_serving and self._updates.has_leftover:
            self._generator.gradients.step()

    @property
    def generator_step(self) -> int:
        return self._g_node.progress.step

    def run_with_retries[T](self, work: Callable[[], T]) -> T:
        with self._g_node.mailboxes.standby.pause():
            return super().run_with_retries(work)

    def _run_g_node(self, work: Callable[[], object]) -> None:
        """The G-Node steps with the rates of an earlier step, which the script's schedulers must not see."""
        groups = read_hyperparameters(self._g_optimizer)
        self._is_serving = True
        try:
            with self._generator.lend():
                work()
        finally:
            self._is_serving = False
            set_hyperparameters(self._g_optimizer, groups)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        if not self.is_behind_run:
            self._g_node.move_to(self.progress)
        return super().begin_epoch(length, weight)

    def leave_epoch(self) -> None:
        """Applies the feedback of the last steps, since a script often saves its generator next."""
        with self._g_node.mailboxes.standby.pause():
            super().leave_epoch()
            if not self._sees_own_steps or self._generator.gradients.is_accumulating():
                self._run_g_node(partial(self._g_node.catch_up, self.progress.step))

    def _end_epoch(self) -> None:
        self._run_g_node(self._g_node.drain)
        super()._end_epoch()

    def status(self) -> RunStatus:
        return self._g_node.status()

    def state_dict(self) -> State:
        return {**super().state_dict(), **self._g_node.generator.state_dict()}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self._g_node.generator.load_state_dict(state)

    def stats(self) -> dict[str, Any]:
        return self._g_node.stats()

    def close(self, *, failed: bool) -> None:
        self._generator.end_loop()
        self._release_discriminator()
        self._g_node.close(failed=failed)


def _copy_inputs(message: protocol.SiteMessage) -> protocol.SiteMessage:
    if isinstance(message, protocol.StepReport):
        calls = {
            step: structs.replace(call, inputs=_copy(call.inputs)) for step, call in message.calls.items()
        }
        return structs.replace(message, calls=calls)
    if isinstance(message, protocol.Question) and isinstance(call := message.query, protocol.Call):
        message.requests[-1] = structs.replace(call, inputs=_copy(call.inputs))
    return message


def _copy_samples(reply: protocol.Reply) -> protocol.Reply:
    if isinstance(reply, protocol.Delivery | protocol.Answer) and isinstance(
        reply.result, protocol.CallResult
    ):
        return structs.replace(reply, result=replace(reply.result, output=_copy(reply.result.output)))
    return reply


def _copy[T](tree: T) -> T:
    """Returns ``tree`` as if it had been sent over a link."""
    return cast(T, trees.map_tensors(lambda tensor: tensor.detach().clone(), tree))
