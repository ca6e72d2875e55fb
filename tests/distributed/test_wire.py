"""Peers that send what they should not, or nothing: the receiver says so, keeps running, and never hangs."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import impatient_group, run_ranks
from test_distributed import RULES, _small_rules

import dance.distributed as dd
from dance.codecs import Uncompressed, coding
from dance.distributed.engine.group import get_state
from dance.distributed.transports.gloo.messages import Arena, Outgoing, PacketSpec, get_layout
from dance.errors import FrameError, NonFiniteError, PeerError
from dance.policy import Auto

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NUMEL = 20000
_SEAL = Outgoing.finalize


def _random(message: Outgoing, rank: int, stamp: int) -> torch.Tensor:
    sealed = _SEAL(message, rank, stamp)
    return torch.randint(0, 256, sealed.shape, dtype=torch.uint8)


def _flipped(at: int) -> Callable[..., torch.Tensor]:
    def seal(message: Outgoing, rank: int, stamp: int) -> torch.Tensor:
        sealed = _SEAL(message, rank, stamp)
        sealed[at] ^= 1
        return sealed

    return seal


def _truncated(message: Outgoing, rank: int, stamp: int) -> torch.Tensor:
    return _SEAL(message, rank, stamp)[:-100]


def _other_call(message: Outgoing, rank: int, stamp: int) -> torch.Tensor:
    return _SEAL(message, rank, stamp + 1)


def _other_sender(message: Outgoing, rank: int, stamp: int) -> torch.Tensor:
    return _SEAL(message, rank + 1, stamp)


FAULTS: dict[str, tuple[Callable[..., torch.Tensor], type[Exception], str]] = {
    "garbage": (_random, FrameError, "from rank 1"),
    "an altered header": (_flipped(20), FrameError, "from rank 1"),
    "an altered payload": (_flipped(5000), FrameError, "checksum"),
    "a truncated payload": (_truncated, FrameError, "checksum"),
    "another call": (_other_call, PeerError, "is of another call"),
    "another sender": (_other_sender, PeerError, "from rank 2"),
}


def _seal_with(seal: Callable[..., torch.Tensor]) -> None:
    Outgoing.finalize = seal  # type: ignore[method-assign]
    get_state(None).repeats.clear()  # in a repeated call the core would write the header


def _works(world: int) -> None:
    x = torch.full((NUMEL,), 1.0)
    dd.all_reduce(x, codec="bf16")
    assert torch.equal(x, torch.full_like(x, float(world)))


def _faulty(rank: int, world: int, policy: bool) -> None:
    codec = Auto(["int8"]) if policy else "int8"
    for name, (seal, error, text) in FAULTS.items():
        if rank == 1:
            _seal_with(seal)
        x = torch.randn(NUMEL)  # new values, or the previous packet would complete a truncated one
        if rank != 1:
            with pytest.raises((FrameError, PeerError)) as caught:
                dd.all_reduce(x, codec=codec, min_bytes=0)
            if rank == 0 or world == 2:
                assert isinstance(caught.value, error), (name, caught.value)
                assert text in str(caught.value), (name, caught.value)
        elif world > 2:  # who sent it hears of it: the others depended on it
            with pytest.raises(PeerError, match="refuse"):
                dd.all_reduce(x, codec=codec, min_bytes=0)
        else:
            dd.all_reduce(x, codec=codec, min_bytes=0)
        Outgoing.finalize = _SEAL  # type: ignore[method-assign]
        _works(world)
    before = dd.stats()["failed"]
    for mine in ({"codec": "int4"}, {"numel": NUMEL + 256}):
        codec, numel = mine.get("codec", "int8"), mine.get("numel", NUMEL)
        x = torch.ones(numel if rank == 1 else NUMEL)
        with pytest.raises(PeerError, match=r"expected|refuse"):
            dd.all_reduce(x, codec=codec if rank == 1 else "int8")
        _works(world)
    assert dd.stats()["failed"] == before + 2


@pytest.mark.parametrize("policy", [False, True])
def test_what_a_peer_should_not_send_is_refused_and_the_group_goes_on(policy: bool) -> None:
    run_ranks(_faulty, 2, 2, policy)


@pytest.mark.parametrize("policy", [False, True])
def test_in_two_shots_all_ranks_learn_of_what_one_refused(policy: bool) -> None:
    run_ranks(_faulty, 3, 3, policy)


def _every_collective(rank: int) -> None:
    kept: dict[str, Any] = {"codec": "int8", "min_bytes": 0}
    x, wide, share = torch.ones(NUMEL), torch.ones(2 * NUMEL), torch.empty(NUMEL)
    collectives: dict[str, Callable[[], object]] = {
        "all_gather_into_tensor": lambda: dd.all_gather_into_tensor(torch.empty(2 * NUMEL), x, **kept),
        "all_gather": lambda: dd.all_gather([torch.empty(NUMEL), torch.empty(NUMEL)], x, **kept),
        "reduce_scatter_tensor": lambda: dd.reduce_scatter_tensor(share, wide, **kept),
        "broadcast": lambda: dd.broadcast(x, group_src=1, **kept),
        "all_to_all_single": lambda: dd.all_to_all_single(torch.empty(2 * NUMEL), wide, **kept),
        "neighbor_exchange": lambda: dd.neighbor_exchange([share], x, [1 - rank], codec="int8"),
        "all_reduce_coalesced": lambda: dd.all_reduce_coalesced([x, wide], **kept),
    }
    for collective, call in collectives.items():
        for name in ("garbage", "an altered payload", "a truncated payload", "another call"):
            x.normal_(), wide.normal_()
            if rank == 1:
                _seal_with(FAULTS[name][0])
                call()
                Outgoing.finalize = _SEAL  # type: ignore[method-assign]
            else:
                with pytest.raises(FAULTS[name][1], match=f"{collective.split('_coa')[0][:10]}.*from rank 1"):
                    call()
            _works(2)


def test_every_collective_refuses_what_a_peer_should_not_send_and_goes_on() -> None:
    run_ranks(_every_collective, 2)


class Sharing(Auto):
    """Shares figures after every call."""

    def shares(self, call: int) -> bool:
        return True


def _absent(rank: int) -> None:
    deciding, policy = impatient_group(3), Sharing(["int8"])
    dd.all_reduce(torch.ones(NUMEL), codec=policy, group=deciding)
    if rank == 0:
        for _ in range(3):  # the first one's figures do not get through either
            with pytest.raises(PeerError, match="now unusable"):
                dd.all_reduce(torch.ones(NUMEL), codec=policy, group=deciding)
    dist.barrier()
    group = impatient_group(3)
    x = torch.ones(NUMEL)
    dd.all_reduce(x, codec="int8", group=group)
    if rank == 0:
        with pytest.raises(PeerError, match="did not get through"):
            dd.all_reduce(x, codec="int8", group=group)
        with pytest.raises(PeerError, match="now unusable"):
            dd.all_reduce(x, codec="int8", group=group)
    dist.barrier()  # of the whole group, whose timeout of 60 s ends rank 1's wait and with it the test


def test_nobody_waits_longer_than_the_timeout_of_the_group() -> None:
    run_ranks(_absent, 2)


def _killed(rank: int, store: str, told: Any) -> None:
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=3, timeout=timedelta(seconds=20))
    x = torch.ones(NUMEL)
    dd.all_reduce(x, codec="int8")
    if rank == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        dd.all_reduce(x, codec="int8")
    except PeerError as error:
        told.put(str(error))
    told.close()
    told.join_thread()
    os._exit(0)


def test_a_peer_that_dies_ends_the_call_at_all_others(tmp_path: Path) -> None:
    context = multiprocessing.get_context("forkserver")
    told: Any = context.Queue()
    store = f"file://{tmp_path}/store"
    workers = [context.Process(target=_killed, args=(rank, store, told)) for rank in range(3)]
    for worker in workers:
        worker.start()
    try:
        for _ in range(2):
            assert "did not get through" in told.get(timeout=60)
    finally:
        for worker in workers:
            worker.kill()
            worker.join()


def _overlong(rank: int, store: str) -> None:
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=2)
    x = torch.ones(NUMEL)
    dd.all_reduce(x, codec="int8")
    if rank == 1:
        longer = torch.zeros(1000, dtype=torch.uint8)
        Outgoing.finalize = lambda *given: torch.cat([_SEAL(*given), longer])  # type: ignore[method-assign]
    try:
        dd.all_reduce(x, codec="int8")
    except PeerError:
        os._exit(3)
    os._exit(0)


def test_an_overlong_message_never_passes_silently(tmp_path: Path) -> None:
    """gloo ends the process that it is for; were it to say so instead, PeerError would be right, too."""
    context = multiprocessing.get_context("forkserver")
    store = f"file://{tmp_path}/store"
    workers = [context.Process(target=_overlong, args=(rank, store)) for rank in range(2)]
    for worker in workers:
        worker.start()
    workers[0].join(60)
    workers[1].kill()
    workers[1].join()
    assert workers[0].exitcode in (-signal.SIGABRT, 3)


# --------------------------------------------------------------------------------------------- non-finite


def _nonfinite(rank: int, world: int) -> None:
    for at in (5, NUMEL - 1):
        for codec in ("int8", "topk:ratio=0.1"):
            x = torch.full((NUMEL,), 1.0)
            if rank == 1:
                x[at] = float("nan")
            feedback = dd_feedback(codec)
            with pytest.raises(NonFiniteError) as caught:
                dd.all_reduce(x, feedback=feedback, key="w")
            assert (caught.value.index == at) == (rank == 1)
            assert torch.isfinite(x).all()
            assert torch.isfinite(feedback.residual("w")).all()
            _works(world)
            x = torch.full((NUMEL,), 1.0)
            if rank == 1:
                x[at] = float("inf")
            work = dd.all_reduce(x, codec=codec, nonfinite="zero", async_op=True)
            work.wait()
            assert work.stats().nonfinite is True
            assert torch.isfinite(x).all()
            both = [torch.empty_like(x) for _ in range(world)]
            dist.all_gather(both, x)
            assert all(torch.equal(each, x) for each in both)
    wide = torch.ones(NUMEL * world)
    if rank == 1:
        wide[0] = float("inf")  # for rank 0; all learn of it
    with pytest.raises(NonFiniteError):
        dd.reduce_scatter_tensor(torch.empty(NUMEL), wide, codec="int8")
    huge = torch.full((NUMEL,), 3e38)  # finite, and their sum is not
    dd.all_reduce(huge, codec="none")
    assert torch.isinf(huge).all()


def dd_feedback(codec: str) -> Any:
    from dance import ErrorFeedback

    return ErrorFeedback(codec)


@pytest.mark.parametrize("world", [2, 3])
def test_what_is_not_finite_is_reported_at_all_ranks_and_stops_nobody(world: int) -> None:
    run_ranks(_nonfinite, world, world)


# ----------------------------------------------------------------------------------------- time on the wire


def _late(rank: int, world: int) -> list[tuple[float, float]]:
    found, beside = [], dist.new_group()
    for late in (None, 1, None):
        for codec in ("int8", "topk:ratio=0.01"):
            dist.barrier()
            if rank == late:
                for other in set(range(world)) - {late}:  # until they have begun
                    dist.recv(torch.zeros(1), other, group=beside)
                time.sleep(0.5)
            x = torch.ones(1 << 18)
            work = dd.all_reduce(x, codec=codec, async_op=True)
            if late not in (None, rank):
                dist.send(torch.zeros(1), late, group=beside)
            work.wait()
            found.append((work.stats().seconds, work.stats().wire_s))
    return found


@pytest.mark.parametrize("world", [2, 3])
def test_a_late_rank_does_not_change_what_is_measured_of_the_link(world: int) -> None:
    ranks = run_ranks(_late, world, world)
    for rank in set(range(world)) - {1}:
        for seconds, wire_s in ranks[rank][2:4]:
            assert seconds - wire_s > 0.25  # however slow the machine, half of the wait at least is left out


def _slow_encoder(rank: int, world: int) -> list[float]:
    """Rank 2 encodes for half a second: first the first of what it sends, then the second."""
    _small_rules()
    found = []
    encode, rows, slow = coding.encode_addend, 0, 0

    def slowly(x: Any, residual: Any, codec: Any, **given: Any) -> Any:
        nonlocal rows
        if codec.name == "int8":
            if rows == slow:
                time.sleep(0.5)
            rows += 1
        return encode(x, residual, codec, **given)

    for row in (0, 1):
        slow = row * (world - 1)
        x = torch.ones(world * 3 * RULES.chunk_numel)
        dd.all_reduce(x, codec="int8", min_bytes=0)
        if rank == 2:
            rows, coding.encode_addend = 0, slowly  # type: ignore[assignment]
        work = dd.all_reduce(x, codec="int8", min_bytes=0, async_op=True)
        work.wait()
        coding.encode_addend = encode
        assert work.stats().algorithm == "two-shot"
        assert work.stats().seconds > 0.4
        # The last two deliveries of rank 0 are one of each phase.
        found.append(sum(dd.links()[0].state_dict()["seconds"][-2:]) if rank else 0.0)
        dist.barrier()
    return found


def test_a_rank_that_encodes_slowly_does_not_change_what_is_measured_of_the_link_between_others() -> None:
    ranks = run_ranks(_slow_encoder, 3, 3)
    assert max(ranks[1]) < 0.25
    assert ranks[2][0] < 0.25  # nor what it measures itself, while others wait for it


def test_an_arena_gives_the_same_memory_again() -> None:
    arena, small, large = Arena(Outgoing), *(get_layout(PacketSpec(Uncompressed(), n)) for n in (100, 1000))
    first = [arena.take(each) for each in (small, large)]
    assert first[0].buffer.data_ptr() != first[1].buffer.data_ptr()
    arena.reset()
    again = [arena.take(each) for each in (small, large)]
    arena.reset()
    assert again == [arena.take(each) for each in (small, large)]
    assert arena.take(large).buffer.numel() == 64 + 4000  # beyond the memory of earlier calls
    arena.reset()
    turned = [arena.take(each) for each in (large, small)]
    assert turned[1].buffer.data_ptr() >= turned[0].buffer.data_ptr() + large.nbytes


# ------------------------------------------------------------------------------------------------ callbacks


def _in_a_callback(rank: int) -> tuple[list[object], str]:
    found: list[object] = []
    refused = ""
    told = threading.Event()
    # Behind another, so that the future is asked for before the call is done.
    works = [dd.all_reduce(torch.ones(1 << 21), codec="int8", async_op=True) for _ in range(2)]

    def look(_: object) -> None:
        found.append(works[1].is_completed())
        found.append(works[1].wait(timedelta(seconds=2)))

    def call(_: object) -> None:
        nonlocal refused
        try:
            dd.all_reduce(torch.ones(NUMEL), codec="int8")
        except RuntimeError as error:
            refused = str(error)
        told.set()

    works[1].get_future().then(look)
    works[1].get_future().then(call)
    assert told.wait(20)
    works[1].wait()
    return found, refused


def test_in_a_callback_the_work_is_done_and_no_call_waits_for_itself() -> None:
    for found, refused in run_ranks(_in_a_callback, 2):
        assert found == [True, True]
        assert "own thread" in refused


def _inference(rank: int) -> tuple[int, float, float]:
    with torch.inference_mode():
        x = torch.ones(200, 300).t()
        work = dd.all_reduce(x, codec="int8", async_op=True, min_bytes=0)
        work.wait()
        return x.numel(), x.min().item(), x.max().item()


def test_what_has_gaps_and_belongs_to_inference_mode_is_written_in_any_thread() -> None:
    assert run_ranks(_inference, 2) == [(60000, 2.0, 2.0)] * 2


# ------------------------------------------------------------------------------------------ calls that fail


def _garbled_dgc(rank: int) -> None:
    group = impatient_group(4)
    if rank == 1:
        Outgoing.finalize = _random  # type: ignore[method-assign]
    # What waits for the timeout ends as PeerError: here rank 1, for what it sent is never taken.
    with pytest.raises(PeerError if rank else FrameError):
        dd.all_reduce(torch.ones(NUMEL), codec="dgc:ratio=0.1", group=group)
    Outgoing.finalize = _SEAL  # type: ignore[method-assign]
    with contextlib.suppress(PeerError):
        dd.all_reduce(torch.ones(NUMEL), codec="int8", group=group)
    dist.barrier()


def test_a_garbled_header_of_varying_size_is_told_at_once_and_nothing_hangs() -> None:
    run_ranks(_garbled_dgc, 2)


def _refused(rank: int) -> list[str]:
    group = impatient_group(5)
    found = []
    for _ in range(20):
        with pytest.raises(PeerError) as caught:
            dd.all_reduce(torch.ones(NUMEL), codec="int8" if rank else "int4", group=group)
        found.append(str(caught.value))
    dist.barrier()
    return found


def test_refusals_without_end_end() -> None:
    """Each keeps its memory for good, so their number is bounded."""
    for found in run_ranks(_refused, 2):
        assert "expected" in found[0]
        assert "now unusable" in found[-1]


def _lost(rank: int) -> tuple[int, float, float]:
    group = impatient_group(3)
    dd.all_reduce(torch.ones(1 << 21), codec="int8", group=group)
    work = None
    if rank == 0:
        work = dd.all_reduce(torch.ones(1 << 21), codec="int8", group=group, async_op=True)
        with pytest.raises(PeerError, match="did not get through"):
            work.wait()
    dist.barrier()
    if work is None:
        return 0, 0.0, 0.0
    return work.stats().bytes_sent, work.stats().encode_s, work.stats().seconds


def test_a_call_that_lost_its_peer_tells_what_it_cost() -> None:
    sent, encode_s, seconds = run_ranks(_lost, 2)[0]
    assert sent > 1 << 21
    assert encode_s > 0
    assert seconds > 1.5


def _interrupted(rank: int) -> int:
    group = impatient_group(6)
    numel = 1 << 20  # two parts, so that a thread receives
    x = torch.ones(numel)
    dd.all_reduce(x, codec="int8", group=group)
    if rank == 0:
        threading.Timer(0.7, lambda: os.kill(os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            dd.all_reduce(x, codec="int8", group=group)
        x.fill_(5.0)
        with pytest.raises(PeerError, match="KeyboardInterrupt"):
            dd.all_reduce(torch.ones(numel), codec="int8", group=group)
    else:
        time.sleep(1.5)
        with contextlib.suppress(PeerError):
            dd.all_reduce(torch.ones(numel), codec="int8", group=group)
    wrong = 0
    for step in range(5):
        y = torch.full((numel,), step + 1.0)
        try:
            dd.all_reduce(y, codec="bf16", group=group)
        except PeerError:
            continue
        wrong += not torch.equal(y, torch.full_like(y, 2.0 * (step + 1)))
    time.sleep(1.0)
    dist.barrier()
    return wrong + (rank == 0 and not torch.equal(x, torch.full_like(x, 5.0)))


def test_what_an_interrupted_call_still_receives_spoils_nothing() -> None:
    assert run_ranks(_interrupted, 2) == [0, 0]
