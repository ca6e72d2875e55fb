"""A site's record of what has left it. Each start of its process adds a part."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

from dance.base.files import write_private_file
from dance.base.outbox import Amount, Route, take_sent
from dance.base.write_text import make_unique_file_name
from dance.data.common.reading import reading
from dance.gan.common.settings import PRIVATE, format_flag
from dance.gan.fitting.config import HUB_SETTINGS
from dance.gan.fitting.disclosures import KINDS
from dance.gan.fitting.preparing import Work

_UNCOUNTED = "Heartbeats, the settings and progress that the nodes compare, and the headers of the transport."
_KINDS_BY_TOPIC = {"requests": "feedback", "receipt": "status"}


def locate_record(out: Path, site: str) -> Path:
    return out / PRIVATE / f"sent-{make_unique_file_name(site)}.json"


class SentRecord:
    """Leaving its block writes it, also after an error or Ctrl-C."""

    def __init__(self, work: Work, site: str) -> None:
        self._site = site
        self._node_names = ["hub", *work.site_names]
        self._path = locate_record(Path(work.config.out), site)
        self._flags = _list_flags(work)
        self._began = _read_clock()
        self._amounts: dict[Route, Amount] = {}
        self._earlier_parts = []
        if self._path.exists():
            with reading(self._path, "move it away to begin a new record"):
                self._earlier_parts = list(json.loads(self._path.read_bytes())["parts"])

    def __enter__(self) -> SentRecord:
        return self

    def __exit__(self, *_: object) -> None:
        self.write()

    def collect(self, answer_kind: str = "answer") -> None:
        """Adds the latest messages. To the transport, all answers of `gan.ask` look alike."""
        kinds = _KINDS_BY_TOPIC | {"answer": answer_kind}
        for (topic, node), amount in take_sent().items():
            route = Route(kinds.get(topic, topic), node)
            self._amounts[route] = self._amounts.get(route, Amount()).add(amount)

    def write(self) -> None:
        self.collect()
        rows = [
            {"kind": kind, "to": self._node_names[node], "messages": messages, "bytes": nbytes}
            for (kind, node), (messages, nbytes, _) in sorted(self._amounts.items())
        ]
        part = {"from": self._began, "until": _read_clock(), "flags": self._flags, "sent": rows}
        record = {
            "site": self._site,
            "parts": [*self._earlier_parts, part],
            "kinds": KINDS,
            "not counted": _UNCOUNTED,
        }
        write_private_file(self._path, json.dumps(record, indent=1).encode())


def _list_flags(work: Work) -> dict[str, object]:
    """Returns the run's settings, with this site's own choices."""
    names: Sequence[str] = (*HUB_SETTINGS, "share_scores", "invitation")
    settings = {name: getattr(work.config, name) for name in names}
    settings.update(evaluate=work.gives_scores, masks=work.gives_masks, share_generator=work.shares_style)
    return {format_flag(name): value for name, value in settings.items()}


def _read_clock() -> str:
    return datetime.now().astimezone().isoformat(timespec="seconds")
