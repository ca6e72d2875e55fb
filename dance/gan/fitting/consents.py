"""What the hub remembers of `--share-generator`: who has agreed to it, and who has received what."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from dance.base.files import write_private_file
from dance.data.common.reading import reading
from dance.gan.common.settings import PRIVATE
from dance.gan.styled.runs import RunInfo


@dataclass
class Consents:
    """Both are by the site's name. A site that is away keeps its last answer."""

    shares_style: dict[str, bool] = field(default_factory=dict)
    received_steps: dict[str, int] = field(default_factory=dict)

    @staticmethod
    def read(run: Path, info: RunInfo) -> Consents:
        path = _locate(run, info)
        if not path.exists():
            return Consents()
        with reading(path, "remove it"):
            return Consents(**json.loads(path.read_bytes()))

    def write(self, run: Path, info: RunInfo) -> None:
        write_private_file(_locate(run, info), json.dumps(asdict(self)).encode())

    def list_unserved(self, info: RunInfo, step: int) -> list[str]:
        """Returns the sites that lack the generator of this step or a later one."""
        return [site.name for site in info.sites if self.received_steps.get(site.name, 0) < step]


def _locate(run: Path, info: RunInfo) -> Path:
    return run / PRIVATE / f"{info.number:08x}.consents"
