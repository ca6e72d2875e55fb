"""The results file, which has a record for each run. Several commands may add to it at once."""

from __future__ import annotations

import base64
import fcntl
import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
from PIL import Image
from torch import Tensor

from benchmarks.findings import Findings, load, machine, save

COMMAND = "python -m benchmarks.own_gan"
RunKey = tuple[str, int, int, str, int]


@dataclass(frozen=True, kw_only=True)
class Record:
    """The scores of a run; the legend in `report.py` explains them."""

    study: str
    steps: int
    sites: int
    method: str
    seed: int
    date: str
    scores: dict[str, float]
    nbytes: float
    timings: dict[str, float]
    notes: list[str]
    preview: str
    """Samples of seed 0, side by side, as a PNG file in base64."""

    @property
    def key(self) -> RunKey:
        return self.study, self.steps, self.sites, self.method, self.seed


def encode_preview(samples: Tensor) -> str:
    strip = (127.5 * (torch.cat(list(samples), 2) + 1)).round().byte()
    buffer = io.BytesIO()
    Image.fromarray(strip.permute(1, 2, 0).squeeze(2).numpy()).save(buffer, "png")
    return base64.b64encode(buffer.getvalue()).decode()


def decode_preview(preview: str) -> Image.Image:
    return Image.open(io.BytesIO(base64.b64decode(preview))).convert("RGB")


def read_records(path: Path) -> dict[RunKey, Record]:
    results = load(path)
    records = [] if results is None else [Record(**fields) for fields in results.records]
    return {record.key: record for record in records}


def store_record(record: Record, path: Path) -> None:
    """Adds the record, or replaces that of the same run."""
    with _lock_folder(path.parent):
        records = read_records(path) | {record.key: record}
        results = Findings(command=COMMAND, machine=machine(), complete=True)
        results.records = [asdict(records[key]) for key in sorted(records)]
        results.seconds = round(sum(stored.timings["cpu_s"] for stored in records.values()))
        partial_path = path.with_suffix(".partial")
        save(results, partial_path)
        partial_path.replace(path)


@contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
