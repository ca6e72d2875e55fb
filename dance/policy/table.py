"""Policy that looks up the fastest codec in a calibration, and the calibration's file.

`dance calibrate` computes it offline for links of several rates and deviations, as Oboe does (Akhtar et al.,
SIGCOMM 2018). The file is JSON.

For collectives the base class of `Table` makes the ranks agree on one estimate of the link, and clears the
cache ``_settled`` when that changes. The functions that read and write tables also serve the calibration of
GAN recipes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from dance.bandwidth import LinkEstimate
from dance.base.read_text import add_error_context, read_json
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import ALONE, Cost, Explanation, Send, decision_key, packet_nbytes, shape_of
from dance.policy.candidates import CandidateCodecs, estimate_links, make_explanation
from dance.policy.consensus import ConsensusPolicy

FORMAT = "dance calibration"
VERSION = 1
Array = npt.NDArray[np.float64]
T = TypeVar("T")
# Converts an entry of a file; ``[f]`` applies f to each item of a list.
Reader: TypeAlias = "Callable[[Any], object] | list[Callable[[Any], object]]"
_AXES = ("numels", "mbps", "deviations")
_MIN_GAIN = 0.04  # least predicted saving for a change of the codec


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


def read_table(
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


@dataclass
class _Lookup:
    """The codec to take, the cost of each candidate (None: the link is not measured), and the reason."""

    codec: Codec
    costs: Mapping[Codec, Cost | None]
    reason: str


class Table(ConsensusPolicy):
    """Looks up the fastest codec for the measured link in a calibration.

    Until the link is measured, it sends the smallest packet. Packets to peers use their slowest link and need
    a calibration for 2 ranks.

    Args:
        calibration: The output of ``dance calibrate`` or its path; the same on all ranks.
        max_error: As for `Auto`.

    Raises:
        ValueError: When asked about a collective that was not calibrated.

    Example:
        >>> policy = dance.policy.Table("calibration.json")
    """

    def __init__(self, calibration: Calibration | str | Path, *, max_error: float | None = None) -> None:
        if not isinstance(calibration, Calibration):
            calibration = read_calibration(calibration)
        self.calibration = calibration
        super().__init__(f"table {max_error} {self.calibration.to_json()}")
        self._candidates = CandidateCodecs({"": self.calibration.codecs}, max_error)
        self._current: dict[tuple[object, ...], Codec] = {}  # by `decision_key`

    def __repr__(self) -> str:
        subject = f"{self.calibration.collective} over {self.calibration.world} ranks"
        return f"Table({subject}, max_error={self._candidates.max_error})"

    def _decide(self, send: Send) -> Codec:
        """Returns the codec for ``send``, and makes it the current one for similar sends.

        Sends are similar if they have the same `decision_key`: the kind and target of a packet, or the
        *shape* of a collective, which is its settings and its size to within a factor of two. From the
        counted calls and recorded choices, the base class decides when the ranks exchange measurements.
        """
        key = decision_key(send)
        current_codec = self._current.get(key)
        if not send.is_collective:
            codec = self._look_up(send, current_codec).codec
        else:
            self._count_call(send)
            cache_key = (shape_of(send), send.target, send.numel)
            if cache_key not in self._settled:
                self._settled[cache_key] = self._look_up(send, current_codec).codec
            codec = self._settled[cache_key]
            self._record_choice(send, codec, changed=codec != current_codec)
        self._current[key] = codec
        return codec

    def _look_up(self, send: Send, current_codec: Codec | None) -> _Lookup:
        """Selects the fastest codec, or keeps ``current_codec`` if that is nearly as fast."""
        if send.is_alone:
            return _Lookup(Uncompressed(), {Uncompressed(): None}, ALONE)
        self._check_calibrated(send)
        candidates = self._candidates.list_for(send)
        link = self._estimate_link(send)
        if link is None:
            smallest_codec = min(candidates, key=lambda codec: packet_nbytes(codec, send))
            reason = "the link is not measured yet: the smallest packet"
            return _Lookup(smallest_codec, dict.fromkeys(candidates), reason)

        row = self.calibration.at(send.numel, link.rate_mbps, link.deviation).tolist()
        seconds = dict(zip(self.calibration.codecs, row, strict=True))
        costs = {codec: Cost(total_s=seconds[codec]) for codec in candidates}
        fastest_codec = min(candidates, key=lambda codec: seconds[codec])
        link_text = f"a link of {link.rate_mbps:.3g} Mbit/s, deviation {link.deviation:.0%}"
        if current_codec in costs and current_codec != fastest_codec:
            saves_little = seconds[fastest_codec] > (1.0 - _MIN_GAIN) * seconds[current_codec]
            if saves_little:
                reason = f"{fastest_codec} would save less than {_MIN_GAIN:.0%} on {link_text}"
                return _Lookup(current_codec, costs, reason)
        return _Lookup(fastest_codec, costs, f"the least time calibrated for {link_text}")

    def _check_calibrated(self, send: Send) -> None:
        """Raises ValueError unless the calibration covers ``send``; a packet counts as two ranks."""
        calibration = self.calibration
        world = send.world if send.is_collective else 2
        if world != calibration.world or (send.is_collective and send.kind != calibration.collective):
            raise ValueError(
                f"table: calibrated for {calibration.collective} over {calibration.world} ranks, "
                f"asked for {send.kind} over {world}; calibrate that: dance calibrate --help"
            )

    def _estimate_link(self, send: Send) -> LinkEstimate | None:
        """Returns the agreed link of a collective or the slowest one of a packet, None if not measured."""
        if send.is_collective:
            return self._model.link.estimate()  # without the round trips, which no codec saves
        estimates = estimate_links(send)
        if len(estimates) < len(send.links):
            return None
        return min(estimates, key=lambda estimate: estimate.rate_mbps, default=None)

    def _cost(self, send: Send, codec: Codec) -> Cost | None:
        return self._look_up(send, codec).costs[codec]

    def explain(self, send: Send) -> Explanation:
        """Returns what `choose` would choose for ``send`` now, with the calibrated time of each candidate."""
        lookup = self._look_up(send, self._current.get(decision_key(send)))
        return make_explanation(send, lookup.costs, lookup.codec, lookup.reason, send.budget_s)

    def state_dict(self) -> dict[str, Any]:
        codecs_in_use = [[list(key), str(codec)] for key, codec in self._current.items()]
        return {**super().state_dict(), "held": codecs_in_use}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._current = {tuple(key): to_codec(text) for key, text in state["held"]}
