"""`run.enumerate`: takes a rank through its own loader, at the index that all ranks share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch

from dance.synchronous.ddp.own_reader import OwnReader
from dance.synchronous.ddp.worker import Worker


def enumerate_epoch[Batch](
    worker: Worker, loader: Iterable[Batch], start: int
) -> Iterator[tuple[int, Batch]]:
    """Yields the rest of the present epoch, with indices from ``start``.

    Nodes meet only once the next batch is known to exist. So a new node never gets an empty epoch, after
    which its script would lack the metrics that the others reduce.
    """
    division = worker.division
    epoch = division.epoch
    reader = OwnReader(loader, epoch)
    while _fetch_next(worker, reader):
        worker.meet()
        if division.epoch != epoch:  # the others have gone on while this machine was away
            return
        if division.index != reader.index:
            continue
        worker.open_step(reader)
        try:
            yield start + reader.index, reader.batch
            while not worker.has_updated:
                if not reader.seek(reader.index + 1):
                    worker.release_reader()  # the script may yet step on what it has accumulated
                    division.go_to_epoch(epoch + 1)
                    return
                yield start + reader.index, reader.batch
        finally:
            if worker.reader is reader:  # a wrapper may keep a loop alive that the script has left
                worker.end_step()
    division.go_to_epoch(epoch + 1)


def _fetch_next[Batch](worker: Worker, reader: OwnReader[Batch]) -> bool:
    """Reads the first batch of the next step, and returns whether there is one."""
    division = worker.division
    has_batch = reader.seek(division.index)
    worker.members.progress.count_wait()
    has_batches = worker.machine.gather(torch.tensor([has_batch], dtype=torch.uint8, device="cpu"))
    if not has_batches.all() and (has_batches.any() or worker.has_just_joined):
        raise ValueError(
            f"attach: a loader of node {worker.members.node} lacks batch {division.index} of epoch "
            f"{division.epoch}, which other ranks have; give all ranks equally many batches"
        )
    return has_batch
