"""What a process writes about itself into the store, beside its heartbeat."""

from __future__ import annotations

import json
from dataclasses import astuple, dataclass
from functools import lru_cache

from dance.distributed.members.migration import convert_history

# A store may have outlived a run of version 0.5, whose requests lack this word.
_FORMAT = "needs-dance-0.6"


@dataclass(frozen=True, kw_only=True)
class Ready:
    """The request of a process for a place in a generation.

    Attributes:
        generation: The number of that generation; 0 before the first request.
        joins: Whether it lacks the model.
        is_resuming: Whether it has not trained since the run started or restarted.
        is_new: Whether it has never been in a group.
    """

    generation: int = 0
    joins: bool = False
    is_resuming: bool = False
    is_new: bool = True

    def to_text(self) -> str:
        return f"{_FORMAT} {self.generation},{self.joins:d},{self.is_resuming:d},{self.is_new:d}"


@lru_cache(maxsize=64)
def parse_ready(text: bytes) -> Ready | None:
    """Returns None for the request of a release with another format."""
    format_name, _, fields = text.decode().partition(" ")
    if format_name != _FORMAT:
        return None
    number, joins, is_resuming, is_new = map(int, fields.split(","))
    return Ready(generation=number, joins=bool(joins), is_resuming=bool(is_resuming), is_new=bool(is_new))


@dataclass(frozen=True, kw_only=True)
class History:
    """What a node has done for the run. Its next process inherits this, so it outlasts a restart of all.

    Attributes:
        trained_in: The last generation in which it had the running model; 0 for none, as below.
        finished_in: The generation that it has left with its work done.
        ended_in: The generation in which it has declared the run complete.
        checkpoint: The step of its newest checkpoint.
        is_resumable: Whether it has finished or ended the run without knowing that the work is complete.
        is_saved: Whether it has finished without a round after its checkpoint.
    """

    trained_in: int = 0
    finished_in: int = 0
    ended_in: int = 0
    checkpoint: int = 0
    is_resumable: bool = False
    is_saved: bool = False

    def to_text(self) -> str:
        return json.dumps(astuple(self))


@lru_cache(maxsize=64)
def parse_history(text: bytes) -> History:
    values = convert_history(json.loads(text))
    trained_in, finished_in, ended_in, checkpoint = map(int, values[:4])
    is_resumable, is_saved = values[4:]
    return History(
        trained_in=trained_in,
        finished_in=finished_in,
        ended_in=ended_in,
        checkpoint=checkpoint,
        is_resumable=bool(is_resumable),
        is_saved=bool(is_saved),
    )
