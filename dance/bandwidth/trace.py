"""Rates that change with time (`Trace`), and generators of synthetic ones."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt

from dance.bandwidth.units import BYTES_PER_MEGABIT, parse_mbps, parse_seconds
from dance.base.read_text import add_error_context


@dataclass(frozen=True, kw_only=True, eq=False)
class Trace:
    """A rate that changes with time, and repeats periodically.

    Args:
        times_s: When each rate begins. The attribute begins at 0 and has one more entry: the end.
        mbps: The rates in Mbit/s; the last lasts as long as the one before it.

    Raises:
        ValueError: Lengths differ, times do not rise, a value is not finite, or rates are negative or all 0.

    Example:
        >>> trace = dance.bandwidth.Trace(times_s=[0, 30], mbps=[100, 10])
    """

    times_s: npt.NDArray[np.float64]
    mbps: npt.NDArray[np.float64]
    _sent: npt.NDArray[np.float64] = field(init=False, repr=False)  # bytes sent up to each time

    def __post_init__(self) -> None:
        times = np.asarray(self.times_s, dtype=np.float64)
        rates = np.asarray(self.mbps, dtype=np.float64)
        if times.ndim != 1 or times.shape != rates.shape or times.size == 0:
            raise ValueError(f"trace: expected as many times as rates, got {times.shape} and {rates.shape}")
        are_finite = np.isfinite(times).all() and np.isfinite(rates).all()
        if not are_finite or (np.diff(times) <= 0.0).any():
            raise ValueError("trace: expected finite, strictly rising times and finite rates")
        if (rates < 0.0).any() or not (rates > 0.0).any():
            raise ValueError(
                f"trace: expected rates >= 0 Mbit/s and one > 0, got {rates.min()}..{rates.max()}"
            )
        times = times - times[0]
        last_step_s = float(np.diff(times)[-1]) if times.size > 1 else 1.0
        edges = np.append(times, times[-1] + last_step_s)
        object.__setattr__(self, "times_s", edges)
        object.__setattr__(self, "mbps", rates)
        bytes_per_step = np.diff(edges) * rates * BYTES_PER_MEGABIT
        object.__setattr__(self, "_sent", np.concatenate(([0.0], np.cumsum(bytes_per_step))))

    def __str__(self) -> str:
        mean_mbps = self.mean_mbps(0.0, self.period_s)
        return f"{len(self.mbps):,} rates over {self.period_s:,.1f} s, on average {mean_mbps:,.2f} Mbit/s"

    @property
    def period_s(self) -> float:
        return float(self.times_s[-1])

    def rate_mbps(self, time_s: float) -> float:
        """Returns the rate at ``time_s`` in 10^6 bits per second."""
        _, index, _ = self._locate(time_s)
        return float(self.mbps[index])

    def mean_mbps(self, start_s: float, end_s: float) -> float:
        """Returns the mean rate from ``start_s`` to ``end_s``, which must be later."""
        if not end_s > start_s:
            raise ValueError(f"trace: expected an end after {start_s} s, got {end_s}")
        num_bytes = self._sent_until(end_s) - self._sent_until(start_s)
        return num_bytes / BYTES_PER_MEGABIT / (end_s - start_s)

    def save(self, path: str | Path) -> None:
        """Writes the trace as lines 'seconds mbps'; `read_trace` returns an equal one."""
        rows = zip(self.times_s[:-1].tolist(), self.mbps.tolist(), strict=True)
        lines = "".join(f"{time!r} {rate!r}\n" for time, rate in rows)
        Path(path).write_text(f"# seconds mbps\n{lines}", encoding="utf-8")

    def finish_s(self, start_s: float, num_bytes: float) -> float:
        """Returns when a transfer of ``num_bytes`` that starts at ``start_s`` ends."""
        if num_bytes <= 0.0:
            return start_s
        # The transfer ends when the link has carried this many bytes since time 0.
        total_bytes = self._sent_until(start_s) + num_bytes
        bytes_per_period = self._sent[-1]
        periods = math.floor(total_bytes / bytes_per_period)
        remaining_bytes = total_bytes - periods * bytes_per_period
        if remaining_bytes <= 0.0:  # exactly at the end of a period: take the last time with a rate above 0
            periods = periods - 1
            remaining_bytes = float(bytes_per_period)
        index = int(np.searchsorted(self._sent, remaining_bytes, side="left")) - 1
        seconds = (remaining_bytes - float(self._sent[index])) / BYTES_PER_MEGABIT / float(self.mbps[index])
        return float(max(start_s, periods * self.period_s + float(self.times_s[index]) + seconds))

    def _sent_until(self, time_s: float) -> float:
        """Returns the bytes that the link can carry from time 0 to ``time_s``."""
        periods, index, since_s = self._locate(time_s)
        partial_bytes = since_s * float(self.mbps[index]) * BYTES_PER_MEGABIT
        return periods * float(self._sent[-1]) + float(self._sent[index]) + partial_bytes

    def _locate(self, time_s: float) -> tuple[int, int, float]:
        """Returns the number of whole periods, the index of the rate, and the seconds since it began."""
        periods = math.floor(time_s / self.period_s)
        offset_s = time_s - periods * self.period_s
        index = int(np.searchsorted(self.times_s, offset_s, side="right")) - 1
        index = min(index, len(self.mbps) - 1)  # rounding may put the offset at the end of the period
        return periods, index, offset_s - float(self.times_s[index])


def steps(mbps: Sequence[float], *, hold_s: float = 30.0) -> Trace:
    """Returns a trace that cycles through the rates."""
    _check_positive(hold_s=hold_s)
    return _make_even_trace(np.array(mbps, dtype=np.float64), hold_s)


def markov(
    mbps: Sequence[float],
    *,
    hold_s: float = 10.0,
    duration_s: float = 600.0,
    step_s: float = 1.0,
    seed: int = 0,
) -> Trace:
    """Samples a Markov chain that switches to each other rate with equal probability."""
    count = _count_steps(duration_s, step_s)
    if len(mbps) < 2 or not hold_s >= step_s:
        raise ValueError(
            f"markov: expected at least 2 rates and hold_s of at least step_s = {step_s:g}, "
            f"got {len(mbps)} and {hold_s:g}"
        )
    random = np.random.default_rng(seed)
    leaves_state = random.random(count) < step_s / hold_s
    # The states form a circle. A move of 1 to len - 1 places reaches each other state.
    moves = np.where(leaves_state, random.integers(1, len(mbps), count), 0)
    moves[0] = random.integers(len(mbps))
    states = moves.cumsum() % len(mbps)
    return _make_even_trace(np.array(mbps, dtype=np.float64)[states], step_s)


def walk(
    mbps: float,
    *,
    volatility: float = 0.1,
    span: float = 10.0,
    duration_s: float = 600.0,
    step_s: float = 1.0,
    seed: int = 0,
) -> Trace:
    """Samples a trace whose log rate is a random walk, reflected at mbps / span and mbps * span."""
    _check_positive(mbps=mbps, volatility=volatility)
    if not 1.0 < span < math.inf:
        raise ValueError(f"walk: expected span above 1, got {span:g}")
    count = _count_steps(duration_s, step_s)
    moves = np.random.default_rng(seed).normal(0.0, volatility * math.sqrt(step_s), count)
    moves[0] = 0.0
    # A triangle wave of the free walk reflects it into a corridor of this width.
    width = 2.0 * math.log(span)
    phases = np.mod(moves.cumsum() + 0.5 * width, 2.0 * width)
    log_factors = np.minimum(phases, 2.0 * width - phases) - 0.5 * width
    return _make_even_trace(mbps * np.exp(log_factors), step_s)


def periodic(mbps: float, *, amplitude: float = 0.5, period_s: float = 60.0, step_s: float = 1.0) -> Trace:
    """Returns one period of mbps * (1 + amplitude * sin(2 pi time / period))."""
    _check_positive(mbps=mbps)
    if not 0.0 <= amplitude <= 1.0:
        raise ValueError(f"periodic: expected amplitude in [0, 1], got {amplitude:g}")
    count = _count_steps(period_s, step_s)
    if count < 3:
        raise ValueError(f"periodic: expected period_s of at least 3 steps of {step_s:g} s, got {period_s:g}")
    phase = 2.0 * math.pi * (np.arange(count) + 0.5) / count
    return _make_even_trace(np.maximum(mbps * (1.0 + amplitude * np.sin(phase)), 0.0), period_s / count)


def cellular(
    mbps: float,
    *,
    deviation: float = 0.5,
    correlation_s: float = 10.0,
    duration_s: float = 600.0,
    step_s: float = 1.0,
    seed: int = 0,
) -> Trace:
    """Samples a log rate from a Gauss-Markov process, a model of shadow fading (Gudmundson 1991)."""
    _check_positive(mbps=mbps, deviation=deviation, correlation_s=correlation_s)
    noise = np.random.default_rng(seed).normal(size=_count_steps(duration_s, step_s))
    correlation = math.exp(-step_s / correlation_s)
    noise_scale = math.sqrt(1.0 - correlation * correlation)
    levels = [float(noise[0])]
    for innovation in noise[1:].tolist():
        levels.append(correlation * levels[-1] + noise_scale * innovation)
    variance = math.log1p(deviation * deviation)
    log_factors = math.sqrt(variance) * np.array(levels) - 0.5 * variance  # the factors have the mean 1
    return _make_even_trace(mbps * np.exp(log_factors), step_s)


_GENERATORS: dict[str, Callable[..., Trace]] = {
    "steps": steps,
    "markov": markov,
    "walk": walk,
    "periodic": periodic,
    "cellular": cellular,
}


def is_synthetic(text: str) -> bool:
    """Returns whether ``text`` describes a synthetic trace (`parse_trace`)."""
    name, _, _ = text.partition(":")
    return name.strip() in _GENERATORS


def parse_trace(text: str) -> Trace:
    """Parses the description of a synthetic trace.

    There are five kinds, shown with the defaults of their options:

    - ``steps:100,10,hold=30s`` cycles through the rates. ``100,10@30s`` is the same.
    - ``markov:100,10,hold=10s`` switches between the rates at random, and stays for ``hold`` on average.
    - ``walk:20,volatility=0.1,span=10`` is a random walk from that rate. It changes by about 10 % in a
      second, and by at most the factor ``span`` in all.
    - ``periodic:50,amplitude=0.5,period=60s`` is a sine around that mean, with an amplitude in [0, 1].
    - ``cellular:20,deviation=0.5,correlation=10s`` has lognormal rates of that mean and relative standard
      deviation. The correlation of their logarithms falls by a factor e in ``correlation``.

    All but the first take ``step=1s``, and the random ones also ``duration=600s`` and ``seed=0``. A trace has
    at most 10^7 steps.

    Args:
        text: The kind, its rates in Mbit/s (or 500kbit, 1gbit), and any options.

    Returns:
        The trace.

    Raises:
        ValueError: The text is invalid.

    Example:
        >>> trace = dance.bandwidth.parse_trace("steps:100,10,100@30s")
        >>> trace = dance.bandwidth.parse_trace("periodic:50,amplitude=0.8,period=60s")
    """
    with add_error_context(f"trace {text!r}: "):
        kind, _, arguments = text.strip().partition(":")
        generate = _GENERATORS.get(kind.strip())
        if generate is None:
            raise ValueError(f"unknown generator {kind!r}; expected one of {', '.join(_GENERATORS)}")
        parameters = inspect.signature(generate).parameters.values()
        keywords = [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]
        rates, options = _parse_arguments(arguments, keywords)
        if generate in (steps, markov):
            return generate(rates, **options)
        if len(rates) != 1:
            raise ValueError(f"expected one rate, got {len(rates)}")
        return generate(rates[0], **options)


def _parse_arguments(text: str, keywords: Sequence[str]) -> tuple[list[float], dict[str, float]]:
    """Returns the rates and the keyword arguments in a text such as "100,10@30s,seed=1"."""
    rates: list[float] = []
    options: dict[str, float] = {}
    for item in text.split(","):
        name, equals, value = item.partition("=")
        if equals:
            options.update(_parse_option(name.strip(), value.strip(), keywords))
            continue
        rate, at_sign, hold = item.partition("@")
        rates.append(_parse_rate(rate.strip()))
        if at_sign:
            options.update(_parse_option("hold", hold.strip(), keywords))
    return rates, options


def _parse_rate(word: str) -> float:
    """Returns the Mbit/s of a rate with a unit, or of a plain number."""
    mbps = parse_mbps(word)
    if mbps is not None:
        return mbps
    try:
        return float(word)
    except ValueError:
        raise ValueError(f"expected a rate in Mbit/s, got {word!r}") from None


def _parse_option(name: str, value: str, keywords: Sequence[str]) -> dict[str, float]:
    """Returns one of a generator's ``keywords`` with its value: hold=30s becomes {"hold_s": 30.0}."""
    if f"{name}_s" in keywords:
        seconds = parse_seconds(value)
        if seconds is None:
            raise ValueError(f"expected {name} such as 30s or 500ms, got {value!r}")
        return {f"{name}_s": seconds}
    if name not in keywords:
        names = ", ".join(keyword.removesuffix("_s") for keyword in keywords)
        raise ValueError(f"unknown option {name!r}; expected one of {names}")
    try:
        return {name: int(value) if name == "seed" else float(value)}
    except ValueError:
        raise ValueError(f"expected a number for {name}, got {value!r}") from None


def _check_positive(**values: float) -> None:
    for name, value in values.items():
        if not 0.0 < value < math.inf:
            raise ValueError(f"expected {name} above 0, got {value:g}")


def _count_steps(duration_s: float, step_s: float) -> int:
    _check_positive(duration_s=duration_s, step_s=step_s)
    if not 1 <= duration_s / step_s <= 1e7:
        raise ValueError(f"expected 1 to 10^7 steps, got {duration_s:g} s in steps of {step_s:g} s")
    return round(duration_s / step_s)


def _make_even_trace(mbps: npt.NDArray[np.float64], step_s: float) -> Trace:
    return Trace(times_s=step_s * np.arange(len(mbps), dtype=np.float64), mbps=mbps)
