"""`dance calibrate`: measures codec speeds here and computes which codec is best for which link.

For every size, mean rate and deviation, calls are simulated over a seeded synthetic trace
(`cellular`) once with each codec, as Oboe does for video (Akhtar et al., SIGCOMM 2018). The
time of a call is the one that `dance.policy.Auto` predicts from the measured codec speeds. The *deviation* of
a trace is the standard deviation of its rate, relative to the mean.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date
from functools import partial
from typing import Literal

import numpy as np
from numpy.typing import NDArray

import dance
from dance.bandwidth import Trace
from dance.bandwidth.trace import cellular
from dance.base.write_text import escape_invisible, print_rows
from dance.bench.config import codec_of, elements, sized
from dance.bench.roofline import torch_with_gpu
from dance.codecs import Codec, Uncompressed
from dance.codecs.speed import CodecSpeed, measure_speed
from dance.policy import Calibration, Send
from dance.policy.base import plan_of
from dance.policy.candidates import CandidateCodecs, call_cost

_CALLS_PER_TRACE = 40  # They start at evenly spaced times.
_MAX_MEASURED_NUMEL = 1 << 22  # Larger arrays are memory-bound too, and equally fast.


@dataclass(frozen=True, kw_only=True)
class CalibrateConfig:
    """The flags of `dance calibrate`."""

    out: str = "calibration.json"
    """The file to write."""
    world: int = 4
    """Ranks of the collective."""
    collective: Literal["all_reduce", "all_gather", "reduce_scatter", "broadcast", "all_to_all"] = (
        "all_reduce"
    )
    """The collective to calibrate for."""
    codec: tuple[str, ...] = ()
    """Candidates; none given: those of the policy `auto`, with or without --feedback. The policy Table leaves
    out those that lose more than its max_error."""
    numel: tuple[str, ...] = ("64Ki", "1Mi", "16Mi")
    """Sizes in elements, such as 64Ki, 1Mi or 5000."""
    mbps: tuple[float, ...] = (1.0, 10.0, 100.0, 1000.0, 10000.0)
    """Mean rates of the link in Mbit/s."""
    deviation: tuple[float, ...] = (0.0, 0.25, 0.5, 1.0)
    """Standard deviations of the rate, relative to the mean."""
    latency_ms: float = 0.2
    """Latency of each message in milliseconds."""
    feedback: bool = False
    """For collectives with error feedback: it allows coarser codecs, and encoding takes longer."""
    device: Literal["cpu", "cuda"] = "cpu"
    """Where the codecs run; cuda needs a GPU and torch."""
    seed: int = 0
    """Seed of the synthetic traces."""


def calibrate(
    config: CalibrateConfig, on_step: Callable[[int, int, str], None] = lambda done, total, text: None
) -> Calibration:
    """Returns the time of a call for every size, rate, deviation and codec.

    ``on_step`` gets the number of steps done, their total, and the description of the current step.
    After Ctrl-C it returns the finished sizes, if there are any, and `about` says so. Raises ValueError for
    invalid settings, and UnavailableError for device cuda without a GPU.
    """
    codecs = _choose_codecs(config)
    numels = tuple(sorted({elements(text, "calibrate") for text in config.numel}))
    rates, deviations = validate_links(config.mbps, config.deviation, config.latency_ms)
    if config.world < 2:
        raise ValueError(f"calibrate: --world: expected at least 2 ranks, got {config.world}")
    if config.device == "cuda":
        torch_with_gpu("calibrate")  # raises without a GPU

    measure = partial(measure_speed, feedback=config.feedback, device=config.device)
    num_steps = len(numels) * (len(codecs) + len(rates))
    step_counter = itertools.count()
    seconds = np.empty((len(numels), len(rates), len(deviations), len(codecs)))
    num_sizes_done = 0
    try:
        for size_index, numel in enumerate(numels):  # size by size, so that a partial result is usable
            size_text = f"{sized(numel)} elements"
            speeds = []
            for codec in codecs:
                on_step(next(step_counter), num_steps, f"measuring {codec}, {size_text}")
                speeds.append(measure(codec, numel=min(numel, _MAX_MEASURED_NUMEL)))
            for rate_index, rate in enumerate(rates):
                on_step(next(step_counter), num_steps, f"simulating {size_text} over {rate:g} Mbit/s")
                for deviation_index, deviation in enumerate(deviations):
                    trace = make_trace(rate, deviation, config.seed)
                    seconds[size_index, rate_index, deviation_index] = [
                        _simulate_call(config, codec, numel, speed, trace)
                        for codec, speed in zip(codecs, speeds, strict=True)
                    ]
            num_sizes_done += 1
    except KeyboardInterrupt:
        if num_sizes_done == 0:
            raise
    on_step(num_steps, num_steps, "done")

    metadata = _describe_conditions(config)
    if num_sizes_done < len(numels):
        metadata["stopped"] = f"after {num_sizes_done} of {len(numels)} sizes"
    return Calibration(
        collective=config.collective,
        world=config.world,
        numels=numels[:num_sizes_done],
        mbps=rates,
        deviations=deviations,
        codecs=codecs,
        seconds=seconds[:num_sizes_done],
        about=metadata,
    )


def _choose_codecs(config: CalibrateConfig) -> tuple[Codec, ...]:
    """Returns the distinct codecs of --codec, or by default the candidates of the policy `auto`."""
    if config.codec:
        return tuple(dict.fromkeys(codec_of(text, "calibrate") for text in config.codec))
    send = Send(
        kind=config.collective, round=1, numel=1, world=max(2, config.world), feedback=config.feedback
    )
    return CandidateCodecs(None, None).list_for(send)


def _describe_conditions(config: CalibrateConfig) -> dict[str, object]:
    """Returns the date, build and settings of a calibration, for readers of its file."""
    info = dance.info()
    return {
        "made_on": date.today().isoformat(),
        "dance": info["version"],
        "cpu_target": info["cpu_target"],
        "threads": info["threads"],
        "device": config.device,
        "feedback": config.feedback,
        "latency_ms": config.latency_ms,
        "seed": config.seed,
    }


def validate_links(
    mbps: Sequence[float], deviation: Sequence[float], latency_ms: float
) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Returns the rates and deviations, sorted; raises ValueError for a value that is out of range."""
    if not mbps or not all(0.0 < rate < float("inf") for rate in mbps):
        raise ValueError(f"calibrate: --mbps: expected rates above 0, got {list(mbps)}")
    if not deviation or not all(0.0 <= share <= 3.0 for share in deviation):
        raise ValueError(f"calibrate: --deviation: expected shares in [0, 3], got {list(deviation)}")
    if not 0.0 <= latency_ms < float("inf"):
        raise ValueError(f"calibrate: --latency-ms: expected at least 0, got {latency_ms}")
    return tuple(sorted(set(mbps))), tuple(sorted(set(deviation)))


def make_trace(mbps: float, deviation: float, seed: int) -> Trace:
    """Returns a link trace with mean rate `mbps` and relative standard deviation `deviation`."""
    if deviation == 0.0:
        return Trace(times_s=np.zeros(1), mbps=np.array([mbps]))
    trace = cellular(mbps, deviation=deviation, seed=seed)
    # Rescaled: the mean of a ten-minute sample differs slightly from that of its distribution.
    return Trace(times_s=trace.times_s[:-1], mbps=trace.mbps * (mbps / trace.mbps.mean()))


def _simulate_call(
    config: CalibrateConfig, codec: Codec, numel: int, speed: CodecSpeed, trace: Trace
) -> float:
    """Returns the mean seconds of a call of the collective over `trace`, encoding and decoding included."""
    call_plan = plan_of(Send(kind=config.collective, round=1, numel=numel, world=config.world), codec)
    latency_s = max(1, call_plan.phases) * config.latency_ms * 1e-3
    total_s = 0.0
    for start_s in np.linspace(0.0, trace.period_s, _CALLS_PER_TRACE, endpoint=False).tolist():
        wire_s = trace.finish_s(start_s, call_plan.bytes_sent) - start_s + latency_s
        total_s += call_cost(call_plan, speed, wire_s).total_s
    return total_s / _CALLS_PER_TRACE


def print_best(calibration: Calibration) -> None:
    """Prints one table per size with the fastest codec for every link; "none" means no compression."""
    for numel, seconds in zip(calibration.numels, calibration.seconds, strict=True):
        call = f"{calibration.collective}, {sized(numel)} elements, {calibration.world} ranks"
        cells = [_format_row(calibration.codecs, rate_seconds) for rate_seconds in seconds]
        print_links(f"{call}: fastest codec, speed-up", calibration.mbps, calibration.deviations, cells)


def print_links(
    title: str, mbps: Sequence[float], deviations: Sequence[float], cells: Sequence[Sequence[str]]
) -> None:
    """Prints a table with a row for each rate and a column for each deviation."""
    print(escape_invisible(title))
    columns = ["Mbit/s", *(f"dev. {deviation:.0%}" for deviation in deviations)]
    print_rows(columns, [[f"{rate:g}", *row] for rate, row in zip(mbps, cells, strict=True)])


def _format_row(codecs: Sequence[Codec], seconds: NDArray[np.float64]) -> list[str]:
    """Returns the fastest codec per deviation and its speed-up, from `seconds`, (deviations, codecs)."""
    names = [codec.name for codec in codecs]
    baseline_index = next(
        (index for index, codec in enumerate(codecs) if isinstance(codec, Uncompressed)), None
    )
    cells = []
    for seconds_by_codec in seconds:
        best_index = int(seconds_by_codec.argmin())
        codec = codecs[best_index]
        # Its parameters are shown only if the name alone is ambiguous.
        cell = codec.name if names.count(codec.name) == 1 else str(codec)
        if baseline_index is not None and baseline_index != best_index:
            cell += f"  {seconds_by_codec[baseline_index] / seconds_by_codec[best_index]:.1f}x"
        cells.append(cell)
    return cells
