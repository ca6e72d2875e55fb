"""Policy that looks up the fastest codec in a calibration, and the calibration's file.

`dance calibrate` computes it offline for links of several rates and deviations, as Oboe does (Akhtar et al.,
SIGCOMM 2018). The file is JSON.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from dance.bandwidth import LinkEstimate
from dance.base.read_text import located, read_json
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import ALONE, Cost, Explanation, Send, decision_key, packet_nbytes
from dance.policy.candidates import CandidateCodecs, explanation
from dance.policy.consensus import ConsensusPolicy

FORMAT = "dance calibration"
VERSION = 1
Array = npt.NDArray[np.float64]
T = TypeVar("T")
_AXES = ("numels", "mbps", "deviations")
_GAIN = 0.04  # least predicted saving for a change of the codec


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
        object.__setattr__(self, "seconds", checked_seconds(self, _AXES, self.codecs))
        if self.numels[0] < 1 or self.world < 2:
            raise ValueError(f"expected numels above 0 and at least 2 ranks, got {self.numels}, {self.world}")

    def at(self, numel: int, mbps: float, deviation: float) -> Array:
        """Returns the seconds of each codec, interpolated between the nearest entries.

        Interpolation is linear in the logarithms of size, rate and seconds, and in the deviation. Beyond the
        ends of an axis it takes the last entry, with seconds scaled by the size or the rate.
        """
        table, scale = np.log(self.seconds), 0.0
        for axis, value in ((self.numels, float(max(numel, 1))), (self.mbps, mbps)):
            inside = min(max(value, axis[0]), axis[-1])
            scale += math.log(value / inside) * (1.0 if axis is self.numels else -1.0)
            table = interpolate(table, np.log(np.array(axis, dtype=np.float64)), math.log(inside))
        table = interpolate(table, np.array(self.deviations), deviation)
        return np.exp(table + scale)

    def to_json(self) -> str:
        """Returns the text of the file."""
        values = {name: getattr(self, name) for name in ("collective", "world", *_AXES)}
        return table_json(FORMAT, self, **values, codecs=[str(each) for each in self.codecs])


def interpolate(table: Array, axis: Array, value: float) -> Array:
    """Returns the entry of ``table`` at ``value`` of its first axis, linear between its two neighbours."""
    high = int(np.searchsorted(axis, value))
    if high == 0:
        return np.asarray(table[0])
    if high == len(axis):
        return np.asarray(table[-1])
    part = (value - axis[high - 1]) / (axis[high] - axis[high - 1])
    return np.asarray((1.0 - part) * table[high - 1] + part * table[high])


def checked_seconds(table: Any, axes: Sequence[str], choices: Sized) -> Array:
    """Returns ``table.seconds``. Raises ValueError unless they fit its ``axes`` and ``choices``."""
    for name in axes:
        axis = [*getattr(table, name)]
        if not axis or axis != sorted(set(axis)) or axis[0] < 0 or not math.isfinite(axis[-1]):
            raise ValueError(f"expected rising {name}, got {axis}")
    if table.mbps[0] <= 0.0 or not len(choices):
        raise ValueError(f"expected rates above 0 and at least one choice, got {table.mbps}, {choices}")
    shape = (*(len(getattr(table, name)) for name in axes), len(choices))
    seconds = np.asarray(table.seconds, dtype=np.float64)
    if seconds.shape != shape or not (np.isfinite(seconds) & (seconds > 0.0)).all():
        raise ValueError(f"expected positive seconds of shape {shape}, got shape {seconds.shape}")
    return seconds


def table_json(form: str, table: Any, **values: Any) -> str:
    """Returns the JSON text of a table of the format ``form``, with ``values`` as further entries."""
    head = {"format": form, "version": VERSION, "about": dict(table.about)}
    return json.dumps({**head, **values, "seconds": table.seconds.tolist()}, indent=1)


def read_table(path: str | Path, form: str, make: Callable[..., T], command: str, **readers: Any) -> T:
    """Reads a file of `table_json`. ``readers`` convert further entries; ``[f]`` applies f to each item."""
    with located("", f"; no calibration can be read; make one: {command}"):
        values = read_json(path)
    readers |= {"about": dict, "mbps": [_number], "deviations": [_number], "seconds": np.float64}
    with located(f"{path}: ", f"; make a new one: {command}"):
        if not isinstance(values, dict) or values.pop("format", None) != form:
            raise ValueError(f"expected an object of format {form!r}")
        if (version := values.pop("version", None)) != VERSION:
            raise ValueError(f"expected version {VERSION}, got {version!r}")
        if odd := values.keys() ^ readers.keys():
            raise ValueError(f"missing or unknown entries: {', '.join(sorted(odd))}")
        return make(**{name: _entry(name, values[name], read) for name, read in readers.items()})


def _entry(name: str, value: Any, read: Any) -> Any:
    if isinstance(read, list) and not isinstance(value, list):
        raise ValueError(f"expected a list of {name}, got {type(value).__name__}")
    try:
        return tuple(map(read[0], value)) if isinstance(read, list) else read(value)
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name}: {error}") from None


def _number(value: Any, *, whole: bool = False) -> float:
    if type(value) not in (int, float) or (whole and value % 1):
        raise ValueError(f"expected a {'whole ' * whole}number, got {value!r}")
    return int(value) if whole else float(value)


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
    whole = partial(_number, whole=True)
    entries = {"collective": str, "world": whole, "numels": [whole], "codecs": [to_codec]}
    return read_table(path, FORMAT, Calibration, "dance calibrate", **entries)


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
        self.calibration = (
            calibration if isinstance(calibration, Calibration) else read_calibration(calibration)
        )
        super().__init__(f"table {max_error} {self.calibration.to_json()}")
        self._candidates = CandidateCodecs({"": self.calibration.codecs}, max_error)
        self._current: dict[tuple[Any, ...], Codec] = {}  # by `decision_key`

    def __repr__(self) -> str:
        made = self.calibration
        return f"Table({made.collective} over {made.world} ranks, max_error={self._candidates.max_error})"

    def _decide(self, send: Send) -> Codec:
        key = decision_key(send)
        current = self._current.get(key)
        if not send.is_collective:
            chosen = self._look_up(send, current)[0]
        else:
            self._count_call(send)
            settled = (send.kind, send.target, send.numel)
            if settled not in self._settled:
                self._settled[settled] = self._look_up(send, current)[0]
            chosen = self._settled[settled]
            self._record_choice(send, chosen, changed=chosen != current)
        self._current[key] = chosen
        return chosen

    def _look_up(self, send: Send, current: Codec | None) -> tuple[Codec, dict[Codec, Cost | None], str]:
        """Returns the codec to take, the cost of each candidate (None: link not measured), and the reason."""
        if send.is_alone:
            return Uncompressed(), {Uncompressed(): None}, ALONE
        made = (self.calibration.collective, self.calibration.world)
        if made != ((send.kind, send.world) if send.is_collective else (made[0], 2)):
            raise ValueError(
                f"table: calibrated for {made[0]} over {made[1]} ranks, asked for {send.kind} over "
                f"{send.world if send.is_collective else 2}; calibrate that: dance calibrate --help"
            )
        candidates = self._candidates.of(send)
        link = self._link(send)
        if link is None:
            smallest = min(candidates, key=lambda each: packet_nbytes(each, send))
            return smallest, dict.fromkeys(candidates), "the link is not measured yet: the smallest packet"
        found = self.calibration.at(send.numel, link.rate_mbps, link.deviation).tolist()
        seconds = dict(zip(self.calibration.codecs, found, strict=True))
        costs: dict[Codec, Cost | None] = {each: Cost(total_s=seconds[each]) for each in candidates}
        best = min(candidates, key=seconds.__getitem__)
        state = f"a link of {link.rate_mbps:.3g} Mbit/s, deviation {link.deviation:.0%}"
        if current is not None and current in costs and seconds[best] > (1.0 - _GAIN) * seconds[current]:
            return current, costs, f"{best} would save less than {_GAIN:.0%} on {state}"
        return best, costs, f"the least time calibrated for {state}"

    def _link(self, send: Send) -> LinkEstimate | None:
        """Returns the agreed link of a collective or the slowest one of a packet, None if not measured."""
        if send.is_collective:
            return self._model.link.estimate()  # without the round trips, which no codec saves
        estimates = [link.estimate() for link in send.links]
        known = [each for each in estimates if each is not None]
        complete = known and len(known) == len(estimates)
        return min(known, key=lambda each: each.rate_mbps) if complete else None

    def _cost(self, send: Send, codec: Codec) -> Cost | None:
        return self._look_up(send, codec)[1][codec]

    def explain(self, send: Send) -> Explanation:
        """Returns what `choose` would choose for ``send`` now, with the calibrated time of each candidate."""
        chosen, costs, reason = self._look_up(send, self._current.get(decision_key(send)))
        return explanation(send, costs, chosen, reason, send.budget_s)

    def state_dict(self) -> dict[str, Any]:
        current = [[list(key), str(codec)] for key, codec in self._current.items()]
        return {**super().state_dict(), "held": current}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._current = {tuple(key): to_codec(text) for key, text in state["held"]}
