"""The connections of a generation: few requests to the store, torch's timeout, and prompt ends."""

from __future__ import annotations

import io
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr
from datetime import timedelta
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, run_ranks

from dance.distributed.groups import backends, lifetime
from dance.distributed.groups.settings_check import GroupGather, gather_settings
from dance.distributed.members.generation import Generation
from dance.distributed.members.mesh import Mesh, connect
from dance.distributed.recovery.transfer import lacking, transfer

pytestmark = [pytest.mark.processes, pytest.mark.slow]

_FOREVER = timedelta(seconds=10 * HANGS_S)


def _connect(
    store: dist.Store,
    node: int,
    nodes: Sequence[int],
    *,
    number: int = 1,
    connect_s: float = _FOREVER.total_seconds(),
    on_closed: Callable[[int], None] = lambda _: None,
    is_cancelled: Callable[[], bool] = lambda: False,
) -> Mesh:
    return connect(
        store,
        Generation(number=number, starts={member: member + 1 for member in nodes}),
        node,
        addresses=["127.0.0.1"],
        on_closed=on_closed,
        connect_s=connect_s,
        timeout=_FOREVER,
        is_cancelled=is_cancelled,
    )


def _open_store(folder: Path) -> dist.Store:
    return dist.FileStore(str(folder / "store"), -1)


def _close(mesh: Mesh) -> None:
    mesh.destroy_groups()
    mesh.close()


def _use_mesh(rank: int, folder: Path, has_old_torch: bool) -> None:
    if has_old_torch and rank == 2:
        pytest.MonkeyPatch().setattr(backends, "can_overlap_handshakes", lambda: False)
    nodes = range(5)
    closed_nodes: SimpleQueue[int] = SimpleQueue()
    mesh = _connect(_open_store(folder), rank, nodes, on_closed=closed_nodes.put)
    for group in (mesh.process_group, mesh.message_group, None, None):  # None changes from ring to direct
        rows = gather_settings({"name": "x" * rank}, GroupGather(group, torch.device("cpu")))
        assert rows == [{"name": "x" * node} for node in nodes]

    donors = dict.fromkeys(nodes[1:], 0)
    weights = torch.randn(300_000, generator=torch.Generator().manual_seed(0))
    tensors = {"frozen": torch.ones(3), "trained": weights + (rank == 3)}
    missing = lacking(mesh.message_group, nodes, donors, tensors)
    state = transfer(mesh.message_group, nodes, donors, lambda: missing, 1 << 22)
    if rank > 0:
        assert state["frozen"] is None
        assert torch.equal(state["trained"], weights)
    for node in nodes:
        dist.barrier()
        if node == rank:
            _close(mesh)
    assert closed_nodes.empty()


@pytest.mark.parametrize("has_old_torch", [False, True])
def test_five_nodes_gather_transfer_and_close_quietly(tmp_path: Path, has_old_torch: bool) -> None:
    run_ranks(_use_mesh, 5, tmp_path, has_old_torch)


def _count_reads_of_last_rank(rank: int, folder: Path) -> int:
    store = _open_store(folder)
    requests = []

    class CountingStore:
        def __getattr__(self, name: str) -> object:
            requests.append(name)
            return getattr(store, name)

    if rank == 0:
        while store.get("addresses").count(b"\n") < 3 * 6:  # of each peer, three flags and addresses
            time.sleep(0.05)
    counting_store: Any = CountingStore()
    connected = backends.connect_backends(counting_store, 3, rank, 4, connect_s=HANGS_S, timeout=_FOREVER)
    dist.barrier()
    assert len(connected) == 3
    return len(requests) - requests.count("append")


def test_one_read_brings_all_addresses(tmp_path: Path) -> None:
    assert run_ranks(_count_reads_of_last_rank, 4, tmp_path)[0] == 1


def _miss_a_node(rank: int, folder: Path) -> None:
    store = _open_store(folder)
    answers = iter([False, False, True])
    with pytest.raises(RuntimeError, match="given up"):
        _connect(store, rank, range(3), is_cancelled=lambda: next(answers))
    with pytest.raises(RuntimeError, match="timed out"):
        _connect(store, rank, range(3), number=2, connect_s=0.1)
    mesh = _connect(store, rank, range(2), number=3)
    dist.barrier()
    _close(mesh)


def test_a_missing_node_is_given_up(tmp_path: Path) -> None:
    run_ranks(_miss_a_node, 2, tmp_path)


def _send_late(rank: int, folder: Path) -> None:
    dist.barrier()
    group = lifetime.make_group(_open_store(folder), "late", range(2), rank, connect_s=3.0, timeout=_FOREVER)
    if rank == 0:
        time.sleep(3.5)
        dist.send(torch.ones(1), 1, group)
    else:
        dist.recv(torch.zeros(1), 0, group)
    dist.barrier()


def test_a_receive_outlasts_the_time_to_connect(tmp_path: Path) -> None:
    run_ranks(_send_late, 2, tmp_path)


def _replace_default_group(rank: int, folder: Path) -> str:
    store = _open_store(folder)
    dist.barrier()
    dist.destroy_process_group()
    sys.excepthook = sys.__excepthook__
    for number in (1, 2):
        mesh = _connect(store, 5 + rank, (5, 6), number=number)
        subgroup = dist.new_group()
        dist.barrier()
        if rank == 0:
            store.wait([f"idle/{number}"])
            works = [dist.all_reduce(torch.ones(1), group=group, async_op=True) for group in (None, subgroup)]
            mesh.interrupt()
            for work in works:
                with pytest.raises(RuntimeError):
                    work.wait()
            store.set(f"failed/{number}", "1")
        else:
            store.set(f"idle/{number}", "1")
            store.wait([f"failed/{number}"])
        _close(mesh)
    with redirect_stderr(io.StringIO()) as output:
        sys.excepthook(KeyError, KeyError(1), None)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    return output.getvalue()


def test_subgroups_end_with_the_default_group_and_tracebacks_name_the_node(tmp_path: Path) -> None:
    assert run_ranks(_replace_default_group, 2, tmp_path) == [
        f"[node {node}]: KeyError: 1\n" for node in (5, 6)
    ]


def test_a_failed_backend_is_freed_by_its_own_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """gloo's destructor can block after a peer has died during the handshakes."""
    freeing_threads: SimpleQueue[threading.Thread] = SimpleQueue()

    class FailingBackend:
        def __init__(self, *_: object) -> None:
            raise RuntimeError("refused")

        def __del__(self) -> None:
            freeing_threads.put(threading.current_thread())

    monkeypatch.setattr(dist, "ProcessGroupGloo", FailingBackend)
    with pytest.raises(RuntimeError, match="refused"):
        backends.connect_backends(dist.HashStore(), 1, 0, 2, connect_s=HANGS_S, timeout=_FOREVER)
    assert freeing_threads.get(timeout=HANGS_S) is not threading.current_thread()
