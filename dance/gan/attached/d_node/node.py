"""`DNode`: the role that has data and a discriminator in the model parallel layout, and asks for samples.

The script's calls and steps of the generator become requests, each in an `Envelope` with its epoch and step.
They wait in a queue until one of them needs an answer. Between batches the sites share their discriminators.

When a rank is lost or joins, `Cluster` forms a new process group, calls `DNode.rebuild`, and repeats the
interrupted work. A site that has joined skips its epochs up to ``run_epoch``, the epoch of the others.

A site is *done* when it needs no more batches in this epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar, cast
from weakref import WeakSet

from torch.utils.hooks import RemovableHandle

from dance.batch_norm import NormState
from dance.distributed.recovery import Roster
from dance.errors import PeerError
from dance.gan.attached.base.codecs import Tolerance
from dance.gan.attached.base.model_set import ModelState
from dance.gan.attached.base.role import LOG, MAIN_RANK, USE_DATA_PARALLEL, Role
from dance.gan.attached.base.stats import RankStats
from dance.gan.attached.cluster.groups import SiteStatus, check_main_is_present
from dance.gan.attached.cluster.start import RankSetup
from dance.gan.attached.d_node.remote_generator import GeneratorState, RemoteGenerator
from dance.gan.attached.diagnostics.advice import tell_seed
from dance.gan.attached.diagnostics.data_guard import DataGuard, make_guard
from dance.gan.attached.diagnostics.habits import refuse_step_outside
from dance.gan.attached.diagnostics.stalls import refuse_collectives
from dance.gan.attached.links.peer_links import Links
from dance.gan.attached.protocol.failures import Failure
from dance.gan.attached.protocol.noise_division import Division, LabelReporter
from dance.gan.attached.protocol.requests import (
    OUTSIDE_LOOP,
    Aggregate,
    Begin,
    Call,
    Close,
    Done,
    Envelope,
    EpochPlan,
    Gradients,
    Header,
    Receipt,
    Request,
    RequestQueue,
    Step,
    decode_answer,
    encode_requests,
)
from dance.gan.attached.sharing.donation import Donation
from dance.gan.attached.sharing.gossip import GossipState
from dance.gan.attached.sharing.mean import MeanState
from dance.gan.attached.sharing.shared_discriminator import SharedDiscriminator
from dance.gan.common import trees
from dance.gan.noise.sectors import Sectors

# The sites of this process whose loop is running. A script may call `attach` several times, but rank 0 serves
# only the generator whose loop it is in.
_SITES_IN_LOOP: WeakSet[DNode] = WeakSet()
_T = TypeVar("_T")


class DNodeState(ModelState):
    """The saved state of a `DNode`."""

    gossip: GossipState | None
    mean: MeanState | None
    norms: NormState | None
    generator: GeneratorState


class Aggregation:
    """Decides when the discriminator of ``d_node`` mixes with the others. Each method has a subclass."""

    def __init__(self, d_node: DNode) -> None:
        self.d_node = d_node

    def before_batch(self) -> None:
        """Runs at all D-Nodes before each batch, and again if a lost site interrupts it."""

    def follow_without_batch(self) -> None:
        """Takes the place of the script's step at a D-Node that has no batch."""


class ServedSite(Role):
    """What the D-Nodes with and without a pipeline share: a generator whose requests go to ``queue``."""

    _generator_class = RemoteGenerator

    def __init__(self, setup: RankSetup, links: Links, queue: RequestQueue, sectors: Sectors | None) -> None:
        super().__init__(setup.discriminators, setup.progress, sectors)
        self.skips_steps = setup.options.extra_steps > 0
        self._constants = setup.constants
        self._discriminator = setup.discriminators
        self._cluster = setup.cluster
        self._links = links
        self.guard: DataGuard | None = make_guard(setup.options, links.node)
        self._generator = self._generator_class(
            setup.generators.modules[0],
            setup.generators.optimizers[0],
            queue,
            self.sectors,
            setup.options.noise_only,
            links.matcher,
            self.guard,
        )
        self._donation = Donation(setup.discriminators, setup.options.choice, setup.constants)
        self._nodes: tuple[int, ...] = ()
        self._main_has_data = False  # whether rank 0 is in this site's ring

    @property
    def remote_steps(self) -> int:
        return self._generator.gradients.steps

    @property
    def _has_trained(self) -> bool:
        return self._constants.has_own_values or self._discriminator.count_steps() > 0

    def run_with_retries(self, work: Callable[[], _T]) -> _T:
        """Returns the result of ``work``, which is repeated in a new group if the ranks change meanwhile."""
        return self._cluster.run(work)

    def _adopt_division(self, division: Division) -> None:
        self.sectors.set_weights(division.weights)
        self.sectors.unlike_sites = division.merge_unlike_sites(self.sectors.unlike_sites)

    def match(self, real: object, tolerance: Tolerance) -> object:
        return self._links.matcher.match(real, tolerance)

    def stats(self) -> RankStats:
        return self._links.stats(self._nodes)


class DNode(ServedSite):
    """The role of a rank with data. It is also the `RequestQueue` of its remote generator."""

    def __init__(
        self, setup: RankSetup, links: Links, aggregation: type[Aggregation], sectors: Sectors | None = None
    ) -> None:
        super().__init__(setup, links, self, sectors)
        self.sharing = SharedDiscriminator(setup.discriminators, links, setup.options, self.sectors)
        self.norm = self.sharing.norms.offsets
        self._labels = LabelReporter(self.sectors)
        self._step_hooks: list[RemovableHandle] = []
        self._weight = 0.0
        self._is_idle = False  # whether the script gets no more batches in this epoch
        self._queue: list[Envelope] = []
        self._has_begun_training = False
        self._has_main_ended = False
        self._steps_outside = 0  # of the generator, since the last loop
        self._has_answer_in_batch = False
        self._is_in_batch = False
        self._awaits_reply = False
        self._waiting_state: DNodeState | None = None  # of a ring with rank 0, which is not formed yet
        self._failure: Failure | None = None  # that the script has yet to get
        self._is_following = False
        self._run_step = OUTSIDE_LOOP  # that the current batch has reached, if this site has skipped steps
        self._next_step = 0
        self._is_excused = False  # from the batches that it has left when the faster sites are done
        self._aggregation = aggregation(self)

    @property
    def is_exact(self) -> bool:
        """Whether results must equal those of the plain script: one site, and no compression."""
        return len(self._nodes) == 2 and not self._main_has_data and self._links.codecs.is_exact

    @property
    def has_discriminator_offsets(self) -> bool:
        return self.norm.has_offsets(self._discriminator.modules)

    @property
    def _has_followed_to_end(self) -> bool:
        return self._is_following and not self.must_follow

    def enqueue(self, request: Request) -> None:
        """Queues ``request`` with the current epoch and step, for the next message."""
        step = self.progress.step if self in _SITES_IN_LOOP else OUTSIDE_LOOP
        self._queue.append(Envelope(self.progress.epoch, step, request))

    def enqueue_step(self, request: Step) -> None:
        """Queues a step of the generator's optimizer, and sends it at once if rank 0 is a site too."""
        if self not in _SITES_IN_LOOP and request.parameters_with_grad:
            self._steps_outside += 1
            if self._steps_outside > self.steps_after_loop or not self._has_begun_training:
                refuse_step_outside()
        self.enqueue(request if self._main_has_data else request.freeze_rates())
        if self._main_has_data:  # the script of rank 0 waits in its own step
            self.run_with_retries(self._exchange)
        self.raise_failure()

    def raise_failure(self) -> None:
        failure = self._failure
        if failure is not None:
            self._failure = None
            raise failure.to_exception()

    def start_following(self, *, failed: bool) -> None:
        self._is_following = True
        self._failure = None
        if failed:
            LOG.warning(f"dance.gan: rank {self._links.node} has failed, and stays until the other sites end")
            refuse_collectives(self._cluster.group)

    def ask(self, answer_type: type[_T], *requests: Request) -> list[_T]:
        """Sends the queue and ``requests``, and returns the answers to the latter as ``answer_type``."""
        if _SITES_IN_LOOP and self not in _SITES_IN_LOOP:
            raise RuntimeError(
                "attach: this loop calls the generator of another attach, but the G-Node serves one "
                f"generator; list both in one call, and {USE_DATA_PARALLEL}"
            )
        call = requests[0]
        if isinstance(call, Call) and call.modes.is_grad_enabled and self.method.label_groups:
            self._labels.count(trees.list_tensors(call.inputs))
        answers = self.run_with_retries(partial(self._exchange, *requests))
        self.raise_failure()
        if isinstance(call, Call):
            self.must_follow = False
        return [decode_answer(answer_type, answer) for answer in answers]

    def _exchange(self, *requests: Request) -> list[object]:
        """Sends the queue and ``requests``, and returns the encoded answers to the latter.

        After a failure only ``requests`` are repeated: the G-Node may have executed the queued ones.
        """
        for request in requests:
            self.enqueue(request)
        if not self._queue:
            return []
        header = self._make_header()
        envelopes = self._queue
        self._queue = []
        answers = self._deliver(header, envelopes)
        if header.weight_change is not None:
            self.sharing.confirm_change()
        self._pop_receipt(answers)
        if len(answers) < len(requests):
            raise PeerError(f"node {MAIN_RANK} sent an invalid message: it lacks an answer")
        if requests and not envelopes[-1].is_evaluation:
            self._has_answer_in_batch = True
        num_queued_answers = len(answers) - len(requests)
        return answers[num_queued_answers:]

    def _pop_receipt(self, reply: list[object]) -> None:
        """Removes the last part of ``reply``, and acts on it."""
        last_part = reply.pop() if reply else None
        if last_part is None:
            return
        receipt = decode_answer(Receipt, last_part)
        self.sharing.receive_means(receipt.means)
        if receipt.division is not None:
            self._adopt_division(receipt.division)
        self._run_step = receipt.step
        self._next_step = receipt.next_step
        self._is_excused = receipt.is_excused
        if receipt.failure is not None:
            self._failure = receipt.failure
            is_needed = self._links.node == MAIN_RANK or self._cluster.recovery is None
            self.must_follow = is_needed and receipt.others_train

    def _adopt_division(self, division: Division) -> None:
        super()._adopt_division(division)
        # Gossip scales what this site learns by its weight, relative to the largest one.
        self.sharing.gossip.change_scale = self._weight / division.max_weight if division.max_weight else 1.0

    def call_after_discriminator_step(self, function: Callable[[], None]) -> None:
        """Runs ``function`` whenever the script has stepped a discriminator within a batch."""

        def hook(*_: object) -> None:
            if self._is_in_batch:
                function()

        for optimizer in self._discriminator.optimizers:
            self._step_hooks.append(optimizer.register_step_post_hook(hook))

    def meet_all(self) -> bool:
        """Asks the G-Node whether all D-Nodes have reached this point of their batch."""
        [answer] = self._exchange(Aggregate(self._is_idle))
        return decode_answer(bool, answer)

    def _deliver(self, header: Header, envelopes: Sequence[Envelope]) -> list[object]:
        """Sends one message to the G-Node, and returns its reply.

        A message that ends with a step has none.
        """
        if self._awaits_reply:  # the script has caught Ctrl-C; discard the answers that it missed
            self._pop_receipt(self._links.receive(MAIN_RANK))
            self._awaits_reply = False
        earlier_wait_s = self._links.wait_s
        self._links.send({MAIN_RANK: encode_requests(header, envelopes)})
        if isinstance(envelopes[-1].request, Step):
            return []
        self._awaits_reply = True
        answers = self._links.receive(MAIN_RANK)
        self._awaits_reply = False
        # Heartbeats share the link, so a slow reply extends the time after which a peer counts as lost.
        self._cluster.allow_heartbeat_delay(self._links.wait_s - earlier_wait_s)
        return answers

    def _make_header(self) -> Header:
        """Returns this site's counters, and the calls whose autograd graphs the G-Node must keep.

        Those are the calls whose outputs the script still has, or whose gradients are in the queue.
        """
        live_calls = self._generator.get_live_calls()
        for envelope in self._queue:
            if isinstance(envelope.request, Gradients):
                for outputs in envelope.request.outputs:
                    live_calls.update(call_number for call_number, _ in outputs)
        wait_ms = round(1000 * self._links.wait_s)
        last_envelope = self._queue[-1]
        weight_change = None
        labels = None
        if isinstance(last_envelope.request, Call) and not last_envelope.is_evaluation:
            weight_change = self.sharing.take_change()
            labels = self._labels.take_report(self.progress.step)
        return Header(sorted(live_calls), wait_ms, weight_change, self.sectors.is_used, labels)

    def begin_epoch(self, length: int, weight: float) -> int | None:
        """Reports the ``length`` of the loader and this site's share, ``weight``, and follows the G-Node's
        plan.

        It returns the step up to which the epoch lasts at least, or None if this site skips the epoch.
        """
        self._weight = weight
        self._steps_outside = 0
        self._is_idle = weight == 0
        plan = self.run_with_retries(partial(self._ask_for_plan, length, weight))
        if plan is None:
            return None
        if plan.new_sites is not None:
            self.run_with_retries(partial(self._admit_main, plan.new_sites))
        if plan.resume_at is not None:  # the ranks have resumed from different checkpoints
            self.run_epoch, self.progress.step = plan.resume_at
            self.sharing.forget_peers()
            if self.is_behind_run:
                return None
        self.sectors.is_used = self.sectors.is_used or plan.uses_sectors
        self.sectors.is_halved = plan.has_halved_sectors
        self._has_begun_training = True
        _SITES_IN_LOOP.add(self)
        return plan.until_step

    def _admit_main(self, new_sites: Sequence[int]) -> None:
        """Forms the ring again with rank 0. All ranks call it; after a fault `rebuild` has done the work."""
        self._cluster.admit_main()
        if not self._main_has_data:
            roster = self._cluster.make_first_roster(new_sites)
            self.sharing.restart(roster, roster.nodes, 0, self._donation)
            if roster.current:
                self.sharing.forget_peers()
            self._main_has_data = True
            if self._waiting_state is not None:
                self._load_sharing(self._waiting_state)
        self._waiting_state = None

    def _ask_for_plan(self, length: int, weight: float) -> EpochPlan | None:
        """Returns the G-Node's plan for the epoch, or None if the epoch is past or rank 0 has ended."""
        if self._has_main_ended:
            self.must_follow = False
            return None
        if self.is_behind_run:
            return None
        request = Begin(
            length,
            float(weight),
            self.progress.step,
            tell_seed(),
            has_failed=self._is_following,
            has_trained=self._has_trained,
            has_main_in_ring=self._main_has_data,
        )
        [answer] = self._exchange(request)
        if answer is None and self._is_following:
            self.must_follow = False
            return None
        if answer is None:
            LOG.warning("dance.gan: the script of rank 0 has ended, so gan.batches yields nothing more")
            self._has_main_ended = True
            return None
        return decode_answer(EpochPlan, answer)

    def advance(self, is_done: bool) -> bool:
        """Prepares the next batch, and returns whether the epoch is over because all sites are done."""
        _SITES_IN_LOOP.add(self)
        self._is_in_batch = False
        is_over = self.run_with_retries(partial(self._prepare_batch, is_done))
        self._is_in_batch = not is_over
        if self._is_idle and not is_over:
            self._aggregation.follow_without_batch()
        return is_over

    def count_step(self) -> None:
        self.progress.step = max(self.progress.step + 1, self._next_step)

    def leave_epoch(self) -> bool | None:
        """Reports that the script has left its loop, and returns whether the epoch is over.

        If rank 0 is a site too, it returns None instead, and the report is left to the next `advance`.
        """
        self.progress.step = max(self.progress.step, self._run_step + 1)
        self._is_idle = True
        # An exception may have ended the loop at this site alone. The others, rank 0 among them, may then be
        # in a collective, where they cannot answer.
        if self.is_main_a_site:
            self._end_loop()
            return None
        if self._awaits_reply:
            raise PeerError("attach: a request to the G-Node was interrupted")
        return self._prepare_batch(is_done=True)

    def _prepare_batch(self, is_done: bool) -> bool:
        """Gossips before the next batch, or ends the epoch; returns whether it has ended."""
        if self._ask_if_over(is_done or self._is_excused):
            self.run_epoch = max(self.run_epoch, self.progress.epoch + 1)
            self.sharing.end_epoch()
            self._end_loop()
        else:
            self.sharing.gossip.adopt_loaded_weights()
            self._aggregation.before_batch()
            self.sharing.step(self.progress.step)
            self._generator.start_batch()  # drops the unused samples that it has fetched in advance
        self._has_answer_in_batch = False
        return self not in _SITES_IN_LOOP  # `_end_loop` removes it

    def _end_loop(self) -> None:
        """Marks further requests as made outside of the loop over batches."""
        _SITES_IN_LOOP.discard(self)
        self._is_in_batch = False
        self.sharing.norms.pause()
        self._generator.end_loop()

    def _release_discriminator(self) -> None:
        """Removes all hooks from the discriminators and their optimizers."""
        self.sharing.norms.close()
        for hook in self._step_hooks:
            hook.remove()

    def _ask_if_over(self, is_done: bool) -> bool:
        """Returns whether the epoch is over, and asks the G-Node only if necessary."""
        if self.is_behind_run:
            return True
        # The epoch cannot end before this site is done. But gossip needs one answer per batch, which shows
        # that all sites have reached that batch, and so have sent their packets.
        if self._has_answer_in_batch and not is_done:
            return False
        [answer] = self._exchange(Done(is_done))
        self.progress.step = max(self.progress.step, self._run_step)
        return decode_answer(bool, answer)

    def status(self) -> SiteStatus:
        """Returns this site's step, which all ranks compare when a new group forms."""
        return {"round": self.progress.step}

    def rebuild(self, roster: Roster) -> None:
        """Continues in a new process group: it restarts gossip, drops queued requests, and connects again.

        ``roster`` lists the ranks, with rank 0 first, and the `status` of those that have trained. A site
        that has joined adopts their progress.
        """
        self._links.close()
        check_main_is_present(roster)
        latest_step = max((status["round"] for status in roster.statuses.values()), default=0)
        first_gossip_step = latest_step + 1 if roster.statuses else 0
        self._main_has_data = self._cluster.main_has_data
        sites = roster.nodes if self._main_has_data else roster.nodes[1:]
        neighbours = self.sharing.restart(roster, sites, first_gossip_step, self._donation)
        if MAIN_RANK in roster.statuses:
            self.run_epoch = roster.statuses[MAIN_RANK]["epoch"]
        node = self._links.node
        if node != MAIN_RANK and node in roster.joined and latest_step > 0:
            # The loop counts a batch that was begun before the absence, which must not put this site ahead.
            step = latest_step - 1 if self._is_in_batch else latest_step
            self.progress.step = max(self.progress.step, step)
            self.has_joined = True
            self.was_absent = True
        self._nodes = roster.nodes
        self._queue = []
        self._awaits_reply = False
        self._connect(roster, neighbours)

    def _connect(self, roster: Roster, neighbours: Sequence[int]) -> None:
        """Opens the links to the G-Node and to the ``neighbours`` on the ring."""
        self._links.connect(roster.group.message_group, roster.nodes, {MAIN_RANK, *neighbours})

    def restore_discriminator(self, state: ModelState) -> None:
        # A shared discriminator of a run in progress is newer than the backup.
        if self.has_joined and not self.sharing.needs_saved_weights:
            return
        self._discriminator.load_state_dict(state)
        self.sharing.load_states(None, None)

    def state_dict(self) -> DNodeState:
        """Returns the state of the local networks and of gossip, and the generator's hyperparameters."""
        return {
            **super().state_dict(),
            "gossip": self.sharing.gossip.state_dict(),
            "mean": None if self.sharing.mean is None else self.sharing.mean.state_dict(),
            "norms": self.sharing.norms.state_dict(),
            "generator": self._generator.state_dict(),
        }

    def load_state_dict(self, state: ModelState) -> None:
        """Loads a `DNodeState`. A site that has joined a run keeps what is newer from its peers."""
        site_state = cast(DNodeState, state)
        self.models.load_state_dict(
            site_state, load_weights=self.sharing.needs_saved_weights or not self.has_joined
        )
        self._generator.load_state_dict(site_state["generator"])
        self._constants.has_own_values |= bool(self.sectors.weights)
        if self.is_main_a_site and not self._main_has_data:
            self._waiting_state = site_state
        elif not self.has_joined:
            self._load_sharing(site_state)

    def _load_sharing(self, state: DNodeState) -> None:
        self.sharing.load_states(state["gossip"], state["mean"])
        self.sharing.norms.load_state_dict(state["norms"])

    def close(self, *, failed: bool) -> None:
        """Leaves the run.

        After a clean end it first sends its queue, and waits until rank 0 has ended too.
        """
        _SITES_IN_LOOP.discard(self)
        self._release_discriminator()
        failed = failed and not self._has_followed_to_end
        # The neighbours of a site that has joined wait for its gossip, until it trains or hangs up.
        is_awaited = self.has_joined and not self._has_begun_training
        if not failed and not self._awaits_reply and not is_awaited:
            with suppress(PeerError):
                self._exchange(Close())
        self._links.close()
        self._cluster.close(finished=not failed and not is_awaited)
