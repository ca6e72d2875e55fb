"""Policy that looks up the fastest codec in a calibration, and the calibration's file.

`dance calibrate` computes it offline for links of several rates and deviations, as Oboe does (Akhtar et al.,
SIGCOMM 2018). The file is JSON.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from dance.bandwidth import LinkEstimate
from dance.base.read_text import read_json
from dance.codecs import Codec, Uncompressed
from dance.codecs import codec as to_codec
from dance.policy.base import ALONE, Cost, Explanation, Send, decision_key
from dance.policy.candidates import CandidateCodecs, explanation
from dance.policy.consensus import ConsensusPolicy

FORMAT = "dance calibration"
VERSION = 1
Array = npt.NDArray[np.float64]
_AXES = ("numels", "mbps", "deviations")
_GAIN = 0.04  # least predicted saving for a change of the codec


@dataclass(frozen=True, kw_only=True, eq=False)
class Calibration:
    """Seconds of ``collective`` over ``world`` ranks by size, link and codec.

    ``seconds[i, j, k, c]`` is for numels[i] float32 elements, a link of mean mbps[j] Mbit/s whose standard
    deviation is deviations[k] of that, and codecs[c]. The axes rise. ``about`` describes its origin.
    """

    collective: str
    world: int
    numels: tuple[int, ...]
    mbps: tuple[float, ...]
    deviations: tuple[float, ...]
    codecs: tuple[Codec, ...]
    seconds: Array
    about: Mapping[str, Any] = field(default_factory=dict)
    _logs: Array = field(init=False, repr=False)

    def __post_init__(self) -> None:
        for name in _AXES:
            axis = getattr(self, name)
            if not axis or list(axis) != sorted(set(axis)) or axis[0] < 0 or not math.isfinite(axis[-1]):
                raise ValueError(f"calibration: expected rising {name}, got {list(axis)}")
        if self.numels[0] < 1 or self.mbps[0] <= 0.0 or self.world < 2 or not self.codecs:
            raise ValueError(
                "calibration: expected numels and mbps above 0, at least 2 ranks and a codec, "
                f"got {self.numels}, {self.mbps}, {self.world}, {[str(each) for each in self.codecs]}"
            )
        shape = (len(self.numels), len(self.mbps), len(self.deviations), len(self.codecs))
        seconds = np.asarray(self.seconds, dtype=np.float64)
        if seconds.shape != shape or not (np.isfinite(seconds) & (seconds > 0.0)).all():
            raise ValueError(
                f"calibration: expected positive seconds of shape {shape}, got shape {seconds.shape}"
            )
        object.__setattr__(self, "seconds", seconds)
        object.__setattr__(self, "_logs", np.log(seconds))

    def at(self, numel: int, mbps: float, deviation: float) -> Array:
        """Returns the seconds of each codec, interpolated between the nearest entries.

        Interpolation is linear in the logarithms of size, rate and seconds, and in the deviation. Beyond the
        ends of an axis it takes the last entry, with seconds scaled by the size or the rate.
        """
        table, scale = self._logs, 0.0
        for axis, value in ((self.numels, float(max(numel, 1))), (self.mbps, mbps)):
            inside = min(max(value, axis[0]), axis[-1])
            scale += math.log(value / inside) * (1.0 if axis is self.numels else -1.0)
            table = interpolate(table, np.log(np.array(axis, dtype=np.float64)), math.log(inside))
        table = interpolate(table, np.array(self.deviations), deviation)
        return np.exp(table + scale)

    def to_json(self) -> str:
        """Returns the text of the file."""
        return json.dumps(
            {
                "format": FORMAT,
                "version": VERSION,
                "about": dict(self.about),
                "collective": self.collective,
                "world": self.world,
                **{name: list(getattr(self, name)) for name in _AXES},
                "codecs": [str(each) for each in self.codecs],
                "seconds": self.seconds.tolist(),
            },
            indent=1,
        )


def interpolate(table: Array, axis: Array, value: float) -> Array:
    """Returns the entry of ``table`` at ``value`` of its first axis, linear between its two neighbours."""
    high = int(np.searchsorted(axis, value))
    if high == 0:
        return np.asarray(table[0])
    if high == len(axis):
        return np.asarray(table[-1])
    part = (value - axis[high - 1]) / (axis[high] - axis[high - 1])
    return np.asarray((1.0 - part) * table[high - 1] + part * table[high])


def read_calibration(path: str | Path) -> Calibration:
    """Reads a file of `dance calibrate`. Raises ValueError for an invalid one."""
    try:
        values = read_json(path)
    except ValueError as error:
        raise ValueError(f"{error}; no calibration can be read; make one: dance calibrate") from None
    try:
        return _parse(values)
    except ValueError as error:
        raise ValueError(f"{path}: {error}; make a new one: dance calibrate") from None


def _parse(values: Any) -> Calibration:
    if not isinstance(values, dict) or values.get("format") != FORMAT:
        got = values.get("format") if isinstance(values, dict) else type(values).__name__
        raise ValueError(f"expected an object of format {FORMAT!r}, got {got!r}")
    if values.get("version") != VERSION:
        raise ValueError(f"expected version {VERSION}, got {values.get('version')!r}")
    known = {"format", "version", "about", "collective", "world", *_AXES, "codecs", "seconds"}
    if set(values) != known:
        raise ValueError(f"missing or unknown entries: {', '.join(sorted(set(values) ^ known))}")
    if not isinstance(values["about"], dict) or not isinstance(values["collective"], str):
        raise ValueError("expected an object 'about' and a text 'collective'")
    for name in (*_AXES, "codecs"):
        if not isinstance(values[name], list):
            raise ValueError(f"expected a list of {name}, got {type(values[name]).__name__}")
    for name in ("world", *_AXES):
        for number in [values[name]] if name == "world" else values[name]:
            if isinstance(number, bool) or not isinstance(number, (int, float)):
                raise ValueError(f"{name}: expected a number, got {number!r}")
            if name in ("world", "numels") and not float(number).is_integer():
                raise ValueError(f"{name}: expected a whole number, got {number!r}")
    try:
        seconds = np.array(values["seconds"], dtype=np.float64)
    except (TypeError, ValueError):
        raise ValueError("expected seconds as nested lists of numbers of one shape") from None
    return Calibration(
        collective=values["collective"],
        world=int(values["world"]),
        numels=tuple(map(int, values["numels"])),
        mbps=tuple(map(float, values["mbps"])),
        deviations=tuple(map(float, values["deviations"])),
        codecs=tuple(map(to_codec, values["codecs"])),
        seconds=seconds,
        about=values["about"],
    )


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
            smallest = min(candidates, key=lambda each: each.packet_nbytes(send.numel, send.dtype))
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
            return self.link_estimate()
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
