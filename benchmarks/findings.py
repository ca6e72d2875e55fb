"""What a benchmark found, as JSON: its command, the machine, and records, written however it ends."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import dance
from benchmarks.markdown import command_of

RESULTS = Path(__file__).parent / "results"


@dataclass(kw_only=True)
class Findings:
    """Records in the order in which they were made; ``complete`` once all that was asked for is there."""

    command: str
    machine: dict[str, Any]
    records: list[dict[str, Any]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    complete: bool = False
    seconds: float = 0.0

    def of(self, **wanted: object) -> list[dict[str, Any]]:
        """Returns the records that have these values."""
        return [r for r in self.records if all(r.get(name) == value for name, value in wanted.items())]

    def values(self, name: str) -> list[Any]:
        """Returns the different values of a field, in the order of their first record."""
        return list(dict.fromkeys(r[name] for r in self.records if name in r))


@contextlib.contextmanager
def findings(module: str, path: Path | None, *, resume: bool = False) -> Iterator[Findings]:
    """Findings that are written to ``path`` when the context is left, also after Ctrl-C, which ends here, and
    after an error, which goes on. With ``resume`` they begin with the records in that file."""
    found = Findings(command=command_of(["python", "-m", module, *sys.argv[1:]]), machine=machine())
    start = time.monotonic()
    if resume and path is not None and (stored := load(path)) is not None:
        found.records = stored.records
        start -= stored.seconds
    try:
        yield found
        found.complete = not found.failures
    except KeyboardInterrupt:
        print("interrupted; what was measured until now is kept", file=sys.stderr)
    finally:
        found.seconds = round(time.monotonic() - start, 1)
        if path is not None and found.records:
            save(found, path)
            print(f"wrote {path.name}", file=sys.stderr)


def save(found: Findings, path: Path) -> None:
    """Writes all findings so far."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(_json(found))


def _json(found: Findings) -> str:
    """One line for each record: they hold long lists."""
    records = ",\n  ".join(json.dumps(record) for record in found.records)
    rest = json.dumps({**vars(found), "records": []}, indent=1)
    return rest.replace('"records": []', f'"records": [\n  {records}\n ]') + "\n"


def load(path: Path) -> Findings | None:
    """Returns what was found, or None if nothing was."""
    return Findings(**json.loads(path.read_text())) if path.exists() else None


def read_rows[Row](path: Path, row_type: Callable[..., Row]) -> list[Row]:
    """Returns the dataclasses in a JSON list, and none without the file."""
    return [row_type(**row) for row in json.loads(path.read_text())] if path.exists() else []


def write_rows(path: Path, rows: Iterable[Any]) -> None:
    """Writes dataclasses, one per line."""
    path.write_text("[\n" + ",\n".join(json.dumps(asdict(row)) for row in rows) + "\n]\n")


def describe_machine() -> str:
    return "{cpu}, {cpus} CPUs, {cpu_target}, dance {dance}".format(**machine())


def machine() -> dict[str, Any]:
    """What figures depend on; nothing that names the machine."""
    import torch

    info = dance.info()
    return {
        "cpu": cpu_name(),
        "cpus": len(os.sched_getaffinity(0)),
        "cpu_target": info["cpu_target"],
        "linux": ".".join(platform.release().split(".")[:2]),
        "python": platform.python_version(),
        "torch": torch.__version__,
        "dance": info["version"],
        "date": time.strftime("%Y-%m-%d"),
    }


def cpu_name() -> str:
    """The CPU's model name as the kernel tells it."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    named = (line.split(":", 1)[1].strip() for line in lines if line.startswith("model name"))
    return next(named, platform.processor() or platform.machine())


def heading(found: Findings) -> str:
    """Which command ran where, and what of it failed."""
    m = found.machine
    lines = [
        f"`{found.command}` on {m['cpu']}, {m['cpus']} CPUs ({m['cpu_target']}), Linux {m['linux']}, "
        f"torch {m['torch']}, dance {m['dance']}, {found.seconds / 60:.0f} minutes."
    ]
    if found.failures:
        lines.append(f"Not measured: {'; '.join(found.failures)}.")
    elif not found.complete:
        lines.append("Interrupted: not all was measured.")
    return "\n".join(lines)


def say(text: str) -> None:
    """Says on stderr which part has begun."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)
