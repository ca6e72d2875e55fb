"""The digests of a node's images and labels, and what they tell a resumed run about its data."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from dance.base.files import write_file
from dance.base.store import hash_bytes
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.folders import Gather, gather_alone
from dance.gan.builtin.data.label_history import NEW_RUN, LabelHistory, hash_labels
from dance.gan.builtin.data.node_data import describe_images
from dance.gan.builtin.data.reading import find_rank
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.process import say
from dance.gan.builtin.session import Session


def recall_labels(config: RunConfig, run_id: str, gather: Gather = gather_alone) -> LabelHistory:
    """Returns what a resumed run knows of its labels."""
    if config.resume is None:
        return NEW_RUN
    rank = find_rank(config)
    records = [_read_record(config, run_id, node) for node in range(config.num_nodes) if rank in (None, node)]
    digests = set(chain.from_iterable(gather([record["labels"] for record in records if "labels" in record])))
    no_labels = hash_labels((), None)
    some_had_labels = config.conditional or bool(digests - {no_labels})
    had_labels = None if some_had_labels == (no_labels in digests) else some_had_labels
    class_names = records[0].get("images", {}).get("class_names", ())
    return LabelHistory(had_labels, frozenset(digests - {no_labels}), tuple(class_names))


def record_data(session: Session) -> None:
    """Stores the digests of this process's nodes, and names those whose data have changed."""
    config = session.config
    parts = dict(enumerate(session.data.parts, start=config.num_nodes - len(session.data.parts)))
    changed_nodes = []
    for node in session.nodes:
        record: dict[str, Any] = {"images": describe_images(config, session.data)}
        if node in parts and not config.is_private:  # A digest would reveal whether an image is among them.
            record["data"] = hash_bytes(parts[node].images.detach().contiguous().numpy().data)
            record["labels"] = hash_labels(parts[node].class_names, parts[node].labels)
        earlier = _read_record(config, session.run_id, node)
        if any(earlier.get(name, record.get(name)) != record.get(name) for name in ("data", "labels")):
            changed_nodes.append(str(node))
        write_file(_locate_record(config, session.run_id, node), json.dumps(record).encode())
    if changed_nodes:
        say(
            f"node {', '.join(changed_nodes)}: images have changed since the checkpoint, or their labels have"
        )
        if config.algorithm == "experts":
            say("the plan and the shares remain those of the earlier images; a new run plans again")


def _locate_record(config: RunConfig, run_id: str, node: int) -> Path:
    return config.folder / "checkpoints" / run_id / f"data-{node}.json"


def _read_record(config: RunConfig, run_id: str, node: int) -> dict[str, Any]:
    """Up to version 0.13 the record was part of the node's checkpoint."""
    with suppress(OSError, ValueError):
        return dict(json.loads(_locate_record(config, run_id, node).read_bytes()))
    with suppress(DanceError):
        if config.resume is not None:
            old_node = checkpoint.find_earlier_node(config, node)
            return checkpoint.load(checkpoint.find(config.folder, old_node), old_node).meta
    return {}
