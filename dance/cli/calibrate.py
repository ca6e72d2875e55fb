"""`dance calibrate`: measures codec speeds here and computes which codec is best for which link.

For every size, mean rate and deviation, calls are simulated over a seeded synthetic trace
(dance.bandwidth.cellular) once with each codec, as Oboe does for video (Akhtar et al., SIGCOMM 2018). The
time of a call is the one that `dance.policy.Auto` predicts from the measured codec speeds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import date
from functools import partial
from typing import Any, Literal

import numpy as np

import dance
from dance.bandwidth import Trace, cellular
from dance.base.write_text import print_rows, visible
from dance.cli.bench import codec_of, elements, sized
from dance.cli.roofline import torch_with_gpu
from dance.codecs import Codec, Uncompressed
from dance.codecs.speed import Speed, measure_speed
from dance.plan import plan
from dance.policy import Calibration, Send
from dance.policy.candidates import CandidateCodecs, call_cost

_CALLS = 40  # simulated over each trace, starting at evenly spaced times
_LARGEST = 1 << 22  # most elements in a speed measurement; larger arrays are memory-bound and as fast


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
    config: CalibrateConfig, on_step: Callable[[str, int, int], None] = lambda text, done, total: None
) -> Calibration:
    """Measures and computes; ``on_step`` gets the current step, the number of steps done and their total.

    After Ctrl-C it returns the finished sizes, if there are any, and `about` says so. Raises ValueError for
    invalid settings, and UnavailableError for device cuda without a GPU.
    """
    codecs = tuple(dict.fromkeys(codec_of(text, "calibrate") for text in config.codec))
    send = Send(kind=config.collective, round=1, numel=1, world=2, feedback=config.feedback)
    codecs = codecs or CandidateCodecs(None, None).of(send)
    numels = tuple(sorted({elements(text, "calibrate") for text in config.numel}))
    rates, deviations = checked_links(config.mbps, config.deviation, config.latency_ms)
    if config.world < 2:
        raise ValueError(f"calibrate: --world: expected at least 2 ranks, got {config.world}")
    if config.device == "cuda":
        torch_with_gpu("calibrate")
    measure = partial(measure_speed, feedback=config.feedback, device=config.device)
    each = len(codecs) + len(rates)
    wanted, total = numels, len(numels) * each
    seconds = np.empty((len(numels), len(rates), len(deviations), len(codecs)))
    try:
        for i, numel in enumerate(numels):  # size by size, so that a partial result is usable
            speeds: list[Speed] = []
            for c, codec in enumerate(codecs):
                on_step(f"measuring {codec}, {sized(numel)} elements", i * each + c, total)
                speeds.append(measure(codec, numel=min(numel, _LARGEST)))
            for j, rate in enumerate(rates):
                text = f"simulating {sized(numel)} elements over {rate:g} Mbit/s"
                on_step(text, i * each + len(codecs) + j, total)
                for k, deviation in enumerate(deviations):
                    trace = trace_of(rate, deviation, config.seed)
                    for c, codec in enumerate(codecs):
                        seconds[i, j, k, c] = _call_s(config, codec, numel, speeds[c], trace)
    except KeyboardInterrupt:
        if not i:
            raise
        numels, seconds = numels[:i], seconds[:i]
    on_step("done", total, total)
    info = dance.info()
    about = {
        "made_on": date.today().isoformat(),
        "dance": info["version"],
        "cpu_target": info["cpu_target"],
        "threads": info["threads"],
        "device": config.device,
        "feedback": config.feedback,
        "latency_ms": config.latency_ms,
        "seed": config.seed,
    }
    if numels != wanted:
        about["stopped"] = f"after {len(numels)} of {len(wanted)} sizes"
    return Calibration(
        collective=config.collective,
        world=config.world,
        numels=numels,
        mbps=rates,
        deviations=deviations,
        codecs=codecs,
        seconds=seconds,
        about=about,
    )


def checked_links(
    mbps: Sequence[float], deviation: Sequence[float], latency_ms: float
) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Returns the rates and deviations, sorted; raises ValueError for a value that is out of range."""
    if not mbps or not all(0.0 < rate < float("inf") for rate in mbps):
        raise ValueError(f"calibrate: --mbps: expected rates above 0, got {list(mbps)}")
    if not deviation or not all(0.0 <= each <= 3.0 for each in deviation):
        raise ValueError(f"calibrate: --deviation: expected shares in [0, 3], got {list(deviation)}")
    if not 0.0 <= latency_ms < float("inf"):
        raise ValueError(f"calibrate: --latency-ms: expected at least 0, got {latency_ms}")
    return tuple(sorted(set(mbps))), tuple(sorted(set(deviation)))


def trace_of(mbps: float, deviation: float, seed: int) -> Trace:
    """Returns a link trace with mean rate `mbps` and relative standard deviation `deviation`."""
    if deviation == 0.0:
        return Trace(times_s=np.zeros(1), mbps=np.array([mbps]))
    trace = cellular(mbps, deviation=deviation, seed=seed)
    # Rescaled: the mean of a ten-minute sample differs slightly from that of its distribution.
    return Trace(times_s=trace.times_s[:-1], mbps=trace.mbps * (mbps / trace.mbps.mean()))


def _call_s(config: CalibrateConfig, codec: Codec, numel: int, speed: Speed, trace: Trace) -> float:
    parts = plan(config.collective, codec, numel, config.world)
    phases = max(1, parts.phases)
    total_s = 0.0
    for start_s in np.linspace(0.0, trace.period_s, _CALLS, endpoint=False).tolist():
        wire_s = trace.finish_s(start_s, parts.bytes_sent) - start_s + phases * config.latency_ms * 1e-3
        total_s += call_cost(parts, speed, wire_s).total_s
    return total_s / _CALLS


def print_best(calibration: Calibration) -> None:
    """Prints the best codec of every link in a table for each size; none where not compressing is best."""
    for i, numel in enumerate(calibration.numels):
        call = f"{calibration.collective}, {sized(numel)} elements, {calibration.world} ranks"
        cells = [[_cell(calibration, seconds) for seconds in row] for row in calibration.seconds[i]]
        print_links(f"{call}: fastest codec, speed-up", calibration.mbps, calibration.deviations, cells)


def print_links(
    title: str, mbps: Sequence[float], deviations: Sequence[float], cells: Sequence[Sequence[str]]
) -> None:
    """Prints a table with a row for each rate and a column for each deviation."""
    print(visible(title))
    columns = ["Mbit/s", *(f"dev. {deviation:.0%}" for deviation in deviations)]
    print_rows(columns, [[f"{rate:g}", *row] for rate, row in zip(mbps, cells, strict=True)])


def _cell(calibration: Calibration, seconds: Any) -> str:
    best = int(seconds.argmin())
    none = next((c for c, each in enumerate(calibration.codecs) if isinstance(each, Uncompressed)), None)
    codec = calibration.codecs[best]
    alone = sum(each.name == codec.name for each in calibration.codecs) == 1
    text = codec.name if alone else str(codec)
    return text if none in (None, best) else f"{text}  {seconds[none] / seconds[best]:.1f}x"
