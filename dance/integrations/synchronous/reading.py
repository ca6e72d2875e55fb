"""Makes the reader of a trainer's loader, and tells it which nodes have the same data."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from dance.distributed.members import Members
from dance.integrations.fingerprints import INCOMPARABLE_STREAMS
from dance.integrations.sources import Announcements, name_data
from dance.synchronous.ddp.places import Source
from dance.synchronous.ddp.reader import QueueReader, SharedReader, StreamReader
from dance.synchronous.loading import is_stream, unwrap_loader
from dance.synchronous.migration import make_former_name

_EPOCHS_PER_NODE = 1 << 20  # nodes with ``own_data`` shuffle as in epochs that are so far apart


def make_reader(
    loader: Iterable[Any], members: Members, *, seed: int, accumulation: int, own_data: bool | None
) -> SharedReader:
    """Returns the reader of a DataLoader, which Accelerate may have prepared. All ranks of a node call it."""
    plain_loader = unwrap_loader(loader)
    name = name_data(plain_loader.dataset, members.node, own_data)
    if name.text is None:
        raise ValueError(f"attach: {INCOMPARABLE_STREAMS}")
    if members.machine.tell(name.text) != name.text:
        raise ValueError(
            "attach: the ranks of this machine have different data, but divide one dataset. Give them the "
            "same, pass own_data=False to dance.integrations.attach, or make each a node with "
            "Members.from_env()"
        )
    first_epoch = _EPOCHS_PER_NODE * members.node if own_data else 0
    reader: SharedReader
    order: Sequence[Any] = ()
    if is_stream(plain_loader):
        reader = StreamReader(plain_loader, members.machine, members.node, seed, first_epoch)
    else:
        keeps_batches = _may_compose_batches(plain_loader)
        reader = QueueReader(
            plain_loader, members.machine, members.node, seed, first_epoch, keeps_batches=keeps_batches
        )
        reader.shuffle(0)
        order = reader.order
    source = replace(
        reader.source, name=name.text, accumulation=accumulation, size=len(order) or reader.source.size
    )
    former_name = name.text if own_data else make_former_name(plain_loader, source, order, name.digest)
    reader.source = replace(source, former_name=former_name)
    announcements = Announcements(members, "data")
    if members.machine.is_delegate:
        announcements.announce(json.dumps(asdict(reader.source)))
    reader.find_source = partial(_find_source, members, announcements)
    return reader


def _may_compose_batches(loader: DataLoader[Any]) -> bool:
    """Accelerate gives each rank whole batches, so a custom sampler may rely on which examples share one."""
    sampler = getattr(loader.batch_sampler, "sampler", None)
    return not type(sampler).__module__.startswith(("torch.", "accelerate.", "transformers."))


def _find_source(members: Members, announcements: Announcements, node: int) -> Source:
    """If the announcement of ``node`` is lost, it is taken for this node's."""
    text = None
    if members.machine.is_delegate:
        text = announcements.read(node) or announcements.own_text
    return Source(**json.loads(members.machine.tell(text)))
