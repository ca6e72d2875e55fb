"""Policy that looks up the fastest codec in a calibration, and the calibration's file.

`dance calibrate` computes it offline for links of several rates and deviations, as Oboe does (Akhtar et al.,
SIGCOMM 2018). The file is JSON.

The functions that read and write tables also serve the calibration of GAN recipes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from dance.base.read_text import add_error_context, read_json
from dance.codecs import Codec
from dance.codecs import codec as to_codec
from dance.policy.auto import Auto, Candidate
from dance.policy.base import Cost, Send, estimate_links

FORMAT = "dance calibration"
VERSION = 1
Array = npt.NDArray[np.float64]
# Converts an entry of a file; ``[f]`` applies f to each item of a list.
type Reader = "Callable[[Any], object] | list[Callable[[Any], object]]"
_AXES = ("numels", "mbps", "deviations")


class TimingTable(Protocol):
    """What a `Calibration` and the table of GAN recipes have in common."""

    @property
    def mbps(self) -> Sequence[float]: ...

    @property
    def seconds(self) -> Array: ...

    @property
    def about(self) -> Mapping[str, object]: ...


@dataclass(frozen=True, kw_only=True, eq=False)
class Calibration:
    """Seconds of a collective by size, link and codec, as `read_calibration` returns them.

    Args:
        collective, world: The collective's name and its number of ranks.
        numels, mbps, deviations: Increasing axes: float32 elements, mean Mbit/s, relative standard deviation.
        codecs: The last axis.
        seconds: ``seconds[i, j, k, c]`` is for numels[i], mbps[j], deviations[k] and codecs[c].
        about: Metadata on how it was made.

    Raises:
        ValueError: An axis or ``seconds`` is invalid, or there are fewer than 2 ranks.
    """

    collective: str
    world: int
    numels: tuple[int, ...]
    mbps: tuple[float, ...]
    deviations: tuple[float, ...]
    codecs: tuple[Codec, ...]
    seconds: Array
    about: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        object.__setattr__(self, "seconds", validate_seconds(self, _AXES, self.codecs))
        if self.numels[0] < 1 or self.world < 2:
            raise ValueError(f"expected numels above 0 and at least 2 ranks, got {self.numels}, {self.world}")

    def at(self, numel: int, mbps: float, deviation: float) -> Array:
        """Returns the seconds of each codec, interpolated between the nearest entries.

        Interpolation is linear in the logarithms of size, rate and seconds, and in the deviation. Beyond the
        ends of an axis it takes the last entry, with seconds scaled by the size or the rate.
        """
        numel = max(numel, 1)
        clipped_numel = min(max(numel, self.numels[0]), self.numels[-1])
        clipped_mbps = min(max(mbps, self.mbps[0]), self.mbps[-1])
        log_seconds = np.log(self.seconds)
        log_seconds = interpolate(log_seconds, np.log(self.numels), math.log(clipped_numel))
        log_seconds = interpolate(log_seconds, np.log(self.mbps), math.log(clipped_mbps))
        log_seconds = interpolate(log_seconds, np.array(self.deviations), deviation)
        log_scale = math.log(numel / clipped_numel) - math.log(mbps / clipped_mbps)
        return np.exp(log_seconds + log_scale)

    def to_json(self) -> str:
        """Returns the text of the file."""
        values = {name: getattr(self, name) for name in ("collective", "world", *_AXES)}
        return format_table_json(FORMAT, self, **values, codecs=[str(codec) for codec in self.codecs])


def interpolate(table: Array, axis: Array, value: float) -> Array:
    """Returns the entry of ``table`` at ``value`` of its first axis, linear between its two neighbours."""
    high = int(np.searchsorted(axis, value))
    if high == 0:
        return np.asarray(table[0])
    if high == len(axis):
        return np.asarray(table[-1])
    weight = (value - axis[high - 1]) / (axis[high] - axis[high - 1])
    return np.asarray((1.0 - weight) * table[high - 1] + weight * table[high])


def validate_seconds(table: TimingTable, axes: Sequence[str], choices: Sized) -> Array:
    """Returns ``table.seconds`` as an array; ValueError unless they are positive and of the right shape.

    They have a dimension for each attribute named in ``axes``, and a last one for ``choices``, such as
    codecs.
    """
    for name in axes:
        axis = list(getattr(table, name))
        is_rising = axis == sorted(set(axis))
        if not axis or not is_rising or axis[0] < 0 or not math.isfinite(axis[-1]):
            raise ValueError(f"expected rising {name}, got {axis}")
    if table.mbps[0] <= 0.0 or not len(choices):
        raise ValueError(f"expected rates above 0 and at least one choice, got {table.mbps}, {choices}")
    axis_lengths = [len(getattr(table, name)) for name in axes]
    shape = (*axis_lengths, len(choices))
    seconds = np.asarray(table.seconds, dtype=np.float64)
    if seconds.shape != shape or not (np.isfinite(seconds) & (seconds > 0.0)).all():
        raise ValueError(f"expected positive seconds of shape {shape}, got shape {seconds.shape}")
    return seconds


def format_table_json(format_name: str, table: TimingTable, **values: object) -> str:
    """Returns the JSON text of a table with its ``format_name``, and ``values`` as further entries."""
    head = {"format": format_name, "version": VERSION, "about": dict(table.about)}
    return json.dumps({**head, **values, "seconds": table.seconds.tolist()}, indent=1)


def read_table[T](
    path: str | Path, format_name: str, make: Callable[..., T], command: str, **readers: Reader
) -> T:
    """Reads a file of `format_table_json`, and returns ``make(**entries)``.

    ``readers`` convert the entries that not every table has. `add_error_context` adds the path to each
    ValueError, and as its remedy ``command``, which writes such files.
    """
    with add_error_context("", f"; no calibration can be read; make one: {command}"):
        values = read_json(path)
    readers |= {"about": dict, "mbps": [_read_float], "deviations": [_read_float], "seconds": np.float64}
    with add_error_context(f"{path}: ", f"; make a new one: {command}"):
        if not isinstance(values, dict) or values.pop("format", None) != format_name:
            raise ValueError(f"expected an object of format {format_name!r}")
        version = values.pop("version", None)
        if version != VERSION:
            raise ValueError(f"expected version {VERSION}, got {version!r}")
        mismatched_names = set(values).symmetric_difference(readers)
        if mismatched_names:
            raise ValueError(f"missing or unknown entries: {', '.join(sorted(mismatched_names))}")
        entries = {name: _read_entry(name, values[name], reader) for name, reader in readers.items()}
        return make(**entries)


def _read_entry(name: str, value: Any, reader: Reader) -> object:
    """Returns the entry ``name`` of a file as ``reader`` converts it; ValueError if it cannot."""
    if isinstance(reader, list) and not isinstance(value, list):
        raise ValueError(f"expected a list of {name}, got {type(value).__name__}")
    try:
        if isinstance(reader, list):
            [read_item] = reader
            return tuple(read_item(item) for item in value)
        return reader(value)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name}: {error}") from None


def _read_float(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise ValueError(f"expected a number, got {value!r}")
    return float(value)


def _read_int(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or value % 1 != 0:
        raise ValueError(f"expected a whole number, got {value!r}")
    return int(value)


def read_calibration(path: str | Path) -> Calibration:
    """Reads a file of `dance calibrate`.

    Args:
        path: The file.

    Returns:
        Its measurements, for a `Table`.

    Raises:
        ValueError: The file is invalid.

    Example:
        >>> calibration = dance.policy.read_calibration("calibration.json")
    """
    return read_table(
        path,
        FORMAT,
        Calibration,
        "dance calibrate",
        collective=str,
        world=_read_int,
        numels=[_read_int],
        codecs=[to_codec],
    )


class Table(Auto):
    """Looks up the fastest codec for the measured link in a calibration.

    It switches as `Auto` does, without trials. Packets to peers use their slowest link and need a calibration
    for 2 ranks.

    Args:
        calibration: The output of ``dance calibrate`` or its path; the same on all ranks.
        max_error: As for the named candidates of `Auto`.

    Raises:
        ValueError: When asked about a collective that was not calibrated.

    Example:
        >>> policy = dance.policy.Table("calibration.json")
    """

    def __init__(self, calibration: Calibration | str | Path, *, max_error: float | None = None) -> None:
        if not isinstance(calibration, Calibration):
            calibration = read_calibration(calibration)
        self.calibration = calibration
        super().__init__(calibration.codecs, objective="time", max_error=max_error)
        self._history.add_to_digest(calibration.to_json())

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        if "_candidates" in attributes:  # up to version 0.13 it lacked the attributes of `Auto`
            Table.__init__(self, attributes["calibration"], max_error=attributes["_candidates"].max_error)
        vars(self).update(attributes)
        vars(self).pop("_candidates", None)

    def __repr__(self) -> str:
        subject = f"{self.calibration.collective} over {self.calibration.world} ranks"
        return f"Table({subject}, max_error={self.candidates.max_error})"

    def _list_codecs(self, send: Send) -> tuple[Codec, ...]:
        """Raises ValueError unless the calibration covers ``send``; a packet counts as two ranks."""
        calibration = self.calibration
        world = send.world if send.is_collective else 2
        if world != calibration.world or (send.is_collective and send.kind != calibration.collective):
            raise ValueError(
                f"table: calibrated for {calibration.collective} over {calibration.world} ranks, "
                f"asked for {send.kind} over {world}; calibrate that: dance calibrate --help"
            )
        return super()._list_codecs(send)

    def _cost(self, send: Send, codec: Codec, *, explaining: bool = False) -> Cost | None:
        """Returns the calibrated time on the agreed link, or on the slowest link of a packet."""
        estimates = estimate_links(send)
        slowest_link = min(estimates, key=lambda estimate: estimate.rate_mbps, default=None)
        link = self._model.link if send.is_collective else slowest_link
        if link is None or send.is_alone:
            return None
        seconds = self.calibration.at(send.numel, link.rate_mbps, link.deviation)
        return Cost(total_s=float(seconds[self.calibration.codecs.index(codec)]))

    def _make_candidates(
        self, send: Send, costs: Mapping[Codec, Cost], held: Codec | None
    ) -> list[Candidate]:
        return [Candidate(codec, cost.total_s) for codec, cost in costs.items()]
