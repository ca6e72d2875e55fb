"""The results of a benchmark."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from dance.base.write_text import format_rows
from dance.bench.config import Case, sized
from dance.bench.gpu import Clocks


@dataclass(kw_only=True)
class Measurement:
    """Times of a case, or of another library (a peer) on it, in every round; results are medians over rounds.

    bytes_moved: bytes per element that the bare pass reads and writes; bytes_per_element counts the packet's
    header; relative_error is that of the input, None for all operations but encode.
    """

    case: Case
    input_nbytes: int
    bytes_moved: float
    peer: str | None = None
    bytes_per_element: float | None = None
    relative_error: float | None = None
    rounds_s: list[float] = field(default_factory=list)
    bare_s: list[float] = field(default_factory=list)  # the bare pass, just before each of rounds_s
    copies_s: list[float] = field(default_factory=list)  # memcpy of the input, likewise
    reads_s: list[float] = field(default_factory=list)  # only reading it, for an encode on the CPU
    # The rest is for GPUs.
    eager_s: list[float] = field(default_factory=list)  # with each call launched by the host
    timing: str | None = None  # of rounds_s: "graph", or "eager" if no CUDA graph can hold the call
    eager_reason: str | None = None  # why no graph can
    cycled_nbytes: int | None = None  # the memory that the calls touch before they return to an array
    may_be_cached: bool = False  # whether that is less than four times the L2 cache
    clocks: Clocks | None = None  # while the case ran

    @property
    def median_s(self) -> float:
        return statistics.median(self.rounds_s)

    @property
    def gb_s(self) -> float:
        """1e9 bytes of input per second."""
        return 1e-9 * self.input_nbytes / self.median_s

    @property
    def eager_gb_s(self) -> float:
        """As `gb_s`, when the host launches each call on a GPU."""
        return 1e-9 * self.input_nbytes / statistics.median(self.eager_s)

    def ratios(self, other_s: Sequence[float]) -> list[float]:
        """Returns the speed relative to something that took ``other_s``, in each round, sorted."""
        return sorted(
            baseline_s / round_s for baseline_s, round_s in zip(other_s, self.rounds_s, strict=True)
        )

    @property
    def memcpy_ratios(self) -> list[float]:
        return self.ratios(self.copies_s)

    @property
    def roof_share(self) -> float:
        """The speed relative to the bare pass."""
        return statistics.median(self.ratios(self.bare_s))

    @property
    def read_ratio(self) -> float | None:
        """The speed relative to a pass that only reads the input."""
        return statistics.median(self.ratios(self.reads_s)) if self.reads_s else None

    def format_cells(self) -> list[str]:
        """Returns the texts of the speed, its ratio to the bare pass, the bytes per element and the error."""
        return [
            f"{self.gb_s:.2f}",
            f"{self.roof_share:.2f}",
            "" if self.bytes_per_element is None else f"{self.bytes_per_element:.3f}",
            "" if self.relative_error is None else f"{self.relative_error:.1e}",
        ]

    def entry(self) -> dict[str, Any]:
        """Returns the measurement as a JSON object."""
        ratios = self.memcpy_ratios
        fields = {name: value for name, value in asdict(self).items() if not name.endswith("_s")}
        del fields["input_nbytes"]
        return {
            **fields.pop("case"),
            **fields,
            "median_s": self.median_s,
            "min_s": min(self.rounds_s),
            "max_s": max(self.rounds_s),
            "gb_s": self.gb_s,
            "memcpy_ratio": statistics.median(ratios),
            "memcpy_ratio_min": ratios[0],
            "memcpy_ratio_max": ratios[-1],
            "roof_share": self.roof_share,
            "read_ratio": self.read_ratio,
            "eager_s": statistics.median(self.eager_s) if self.eager_s else None,
        }


@dataclass(frozen=True, kw_only=True, repr=False)
class Measurements:
    """The results of `run`, with the reasons of cases that are not built or have failed; prints a table."""

    results: list[Measurement] = field(default_factory=list)
    peak_gb_s: float | None = None  # of a GPU's memory by its data sheet
    not_built: list[tuple[Case, str]] = field(default_factory=list)
    failed: list[tuple[Case, str]] = field(default_factory=list)
    gpu: dict[str, Any] | None = None  # its name and sizes, and the versions of its software

    def __repr__(self) -> str:
        columns = ["codec", "operation", "elements", "GB/s", "x bare pass", "B/elem.", "error"]
        rows = [
            [each.peer or each.case.codec, each.case.operation, sized(each.case.numel), *each.format_cells()]
            for each in self.results
        ]
        missing = [f"{case.codec} {case.operation}: {why}" for case, why in self.failed + self.not_built]
        return "\n".join([format_rows(columns, rows), *missing])

    @property
    def rows(self) -> list[dict[str, Any]]:
        """A dictionary for each case, as `pandas.DataFrame` takes them and ``dance bench --json`` prints."""
        return [result.entry() for result in self.results]

    @property
    def roofs(self) -> dict[int, float]:
        """The highest memory traffic of a bare pass at each size, in GB/s; uncached if there is one."""
        roofs: dict[int, float] = {}
        uncached_sizes = {row.case.numel for row in self.results if not row.may_be_cached}
        for row in self.results:
            if row.may_be_cached and row.case.numel in uncached_sizes:
                continue
            gb_s = 1e-9 * row.bytes_moved * row.case.numel / statistics.median(row.bare_s)
            roofs[row.case.numel] = max(gb_s, roofs.get(row.case.numel, 0.0))
        return roofs
