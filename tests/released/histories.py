"""The keys that two members leave in their store: their histories, which decide whether a run may restart."""

from __future__ import annotations

from pathlib import Path

import torch.distributed as dist
from processes import HANGS_S, run_ranks, wait_for
from released.stores import HOST, open_store, save_store

from dance.distributed.members import Members
from dance.errors import DanceError

NODES = (0, 1)
ENDINGS = ("node-1-finished", "node-1-saved-last", "node-1-trained-last")


def _join(node: int, port: int) -> Members:
    dist.barrier()
    dist.destroy_process_group()  # members make their own
    return Members(dist.TCPStore(HOST, port), node, NODES)


def _train(node: int, port: int, ending: str) -> None:
    members = _join(node, port)
    members.regroup(timeout_s=HANGS_S)
    members.record_checkpoint(20 if node == 1 and ending == "node-1-saved-last" else 10)
    notes = members.notes()
    notes.set(f"trained/{node}", "yes")
    wait_for(lambda: bool(notes.get_all([f"trained/{peer}" for peer in NODES])))
    if node == 1 and ending != "node-1-saved-last":
        wait_for(lambda: members.alive() == (1,))
        members.regroup(timeout_s=HANGS_S)
    members.close(finished=node == 1 and ending == "node-1-finished")


def write(folder: Path) -> None:
    folder.mkdir()
    for ending in ENDINGS:
        store = open_store()
        run_ranks(_train, len(NODES), store.port, ending)
        save_store(store, folder / f"{ending}.json")


def _regroup(node: int, port: int, timeout_s: float) -> tuple[int, ...] | str:
    members = _join(node, port)
    try:
        return members.regroup(timeout_s=timeout_s).nodes
    except DanceError as error:
        return f"{type(error).__name__}: {error}"
    finally:
        members.close(finished=False)


def restart(path: Path, num_nodes: int, timeout_s: float) -> list[tuple[int, ...] | str]:
    """Starts the first nodes at a store with these keys; returns the nodes of their group, or their error."""
    store = open_store(path)
    return run_ranks(_regroup, num_nodes, store.port, timeout_s)
