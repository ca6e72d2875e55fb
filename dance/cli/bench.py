"""`dance bench`: the speed of the codecs, relative to a bare pass over the same arrays."""

from __future__ import annotations

import importlib.util
import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Literal

import numpy as np

import dance
from dance.base.write_text import print_whole
from dance.cli.roofline import REDUCED, CpuMachine, CudaMachine, Machine, TimedCall, element_nbytes
from dance.codecs import CODECS, Codec, _native
from dance.errors import UnavailableError

OPERATIONS = ("encode", "encode_feedback", "encode_difference", "decode", "decode_add", "reduce", "mix")
_UNITS = {"Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30}
# The minimum duration of one timing: several calls are timed together where one is too short for the clock.
_MIN_TIMING_S = 1e-3
# Codecs that have no default for an option: on Gaussian data this sends about 1 % of the elements.
_EXAMPLES = {"threshold": "threshold:value=2.5758"}
# The list for a call's times, the call, and the list for its eager times on a GPU (with host overhead).
_Timing = tuple[list[float], TimedCall, list[float] | None]


@dataclass(frozen=True, kw_only=True)
class BenchConfig:
    """The flags of `dance bench`."""

    codec: tuple[str, ...] = ()
    """Codecs, for example int8 sign:block=64 topk:ratio=0.01; none given: every codec with its defaults."""
    operation: tuple[str, ...] = OPERATIONS
    """Operations: encode, encode_feedback, encode_difference, decode, decode_add, reduce (4 packets into one
    of the same codec; GB/s are those of one array), and mix (of no codec)."""
    numel: tuple[str, ...] = ("64Ki", "1Mi", "16Mi")
    """Sizes in elements; 64Ki, 1Mi and plain numbers are understood."""
    threads: int = 1
    """CPU threads."""
    device: Literal["cpu", "cuda"] = "cpu"
    """Where to measure; cuda needs a GPU and torch."""
    dtype: Literal["float32", "float16", "bfloat16"] = "float32"
    """Type of the input; residuals and references are always float32."""
    repetitions: int = 9
    """Rounds over all cases; the median of a case counts."""
    peers: bool = False
    """Also measure other installed libraries, in the same rounds (needs the source tree)."""
    json: bool = False
    """Print JSON instead of a table."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """A codec (as text; "-" for mix), an operation and a number of elements."""

    codec: str
    operation: str
    numel: int


@dataclass(kw_only=True)
class Measurement:
    """Times of a case, or of another library (a peer) on it, in every round; results are medians over rounds.

    bytes_moved: bytes per element that the bare pass reads and writes; bytes_per_element counts the packet's
    header; relative_error is that of Gaussian data, None for all operations but encode.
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
    eager_s: list[float] = field(default_factory=list)  # on a GPU: with each call launched by the host

    @property
    def median_s(self) -> float:
        return statistics.median(self.rounds_s)

    @property
    def gb_s(self) -> float:
        """1e9 bytes of input per second."""
        return 1e-9 * self.input_nbytes / self.median_s

    def ratios(self, other_s: Sequence[float]) -> list[float]:
        """Returns the speed relative to something that took ``other_s``, in each round, sorted."""
        return sorted(other / own for other, own in zip(other_s, self.rounds_s, strict=True))

    @property
    def memcpy_ratios(self) -> list[float]:
        return self.ratios(self.copies_s)

    @property
    def roof_share(self) -> float:
        """The speed relative to the bare pass."""
        return statistics.median(self.ratios(self.bare_s))

    def entry(self) -> dict[str, Any]:
        """Returns the measurement as a JSON object."""
        ratios = self.memcpy_ratios
        return {
            **asdict(self.case),
            "peer": self.peer,
            "median_s": self.median_s,
            "min_s": min(self.rounds_s),
            "max_s": max(self.rounds_s),
            "gb_s": self.gb_s,
            "memcpy_ratio": statistics.median(ratios),
            "memcpy_ratio_min": ratios[0],
            "memcpy_ratio_max": ratios[-1],
            "roof_share": self.roof_share,
            "bytes_moved": self.bytes_moved,
            "bytes_per_element": self.bytes_per_element,
            "relative_error": self.relative_error,
            "eager_s": statistics.median(self.eager_s) if self.eager_s else None,
        }


@dataclass(frozen=True, kw_only=True)
class Measurements:
    """Results of one call of `measure`, with the reasons of cases that are not built."""

    results: list[Measurement] = field(default_factory=list)
    peak_gb_s: float | None = None  # of a GPU's memory by its data sheet
    not_built: list[tuple[Case, str]] = field(default_factory=list)

    @property
    def roofs(self) -> dict[int, float]:
        """The highest memory traffic of a bare pass at each size, in GB/s."""
        found: dict[int, float] = {}
        for each in self.results:
            gb_s = 1e-9 * each.bytes_moved * each.case.numel / statistics.median(each.bare_s)
            found[each.case.numel] = max(gb_s, found.get(each.case.numel, 0.0))
        return found


class Bed:
    """The arrays of one size, allocated and touched once, and the calls of every case on them."""

    def __init__(self, machine: Machine, numel: int, dtype: str = "float32", seed: int = 0) -> None:
        values = np.random.default_rng(seed).standard_normal(numel, dtype=np.float32)
        other = np.random.default_rng(seed + 1).standard_normal(numel, dtype=np.float32)
        self.machine = machine
        self.numel = numel
        self.dtype = dtype
        self.input_nbytes = numel * element_nbytes(dtype)
        self.x = machine.array(values, dtype)
        self.other = machine.array(other)
        self.state = machine.array(other)
        self.target = machine.array(other, dtype)
        self._received: dict[str, list[Any]] = {}
        self._bytes: dict[tuple[int, int], Any] = {}

    def reset(self) -> None:
        """Restores the residual or reference, which every call changes."""
        self.machine.copy(self.other, self.state)()

    def memcpy(self) -> TimedCall:
        """Returns a call that copies the input."""
        return TimedCall(call=self.machine.copy(self.x, self.target))

    def bare_pass(self, case: Case) -> tuple[TimedCall, int]:
        """Returns a pass over the arrays of the case that computes nothing, and the bytes that it moves."""
        update = case.operation not in ("encode", "decode", "reduce")
        if case.operation == "mix":
            read, written = [self.x, self._buffer(self.input_nbytes)], [self.target]
        else:
            num_bytes = self.packets(case.codec, 1)[0].nbytes
            packet = self._buffer(num_bytes)
            if case.operation == "reduce":
                read, written = [self._buffer(num_bytes, 1 + i) for i in range(REDUCED)], [packet]
            elif case.operation.startswith("decode"):
                read, written = [packet], [self.target]
            else:
                read, written = [self.x], [*[self.state] * update, packet]
        calls = [self.machine.bare_pass(read, written[0], update=update)]
        calls += [self.machine.bare_pass([], array, update=False) for array in written[1:]]
        moved = sum(array.nbytes for array in (*read, *written)) + update * written[0].nbytes
        before = self.reset if written[0] is self.state else None
        return TimedCall(call=lambda: [call() for call in calls], before=before), moved

    def _buffer(self, num_bytes: int, number: int = 0) -> Any:
        if (num_bytes, number) not in self._bytes:
            self._bytes[num_bytes, number] = self.machine.array(np.zeros(num_bytes // 4, np.float32))
        return self._bytes[num_bytes, number]

    def work(self, case: Case) -> TimedCall:
        """Returns the case's operation, which has run once and uses the same memory in every call."""
        if case.operation == "mix":
            # All three are of the input's dtype; over thousands of calls without a reset x would grow.
            other = self.machine.array(self.machine.host(self.other), self.dtype)
            work = TimedCall(
                call=lambda: dance.mix(self.target, other, self.x, 0.5),
                before=self.machine.copy(other, self.target),
            )
            work.call()
            return work
        codec = dance.codec(case.codec)
        if case.operation.startswith("encode"):
            state = () if case.operation == "encode" else (self.state,)
            function = getattr(dance, case.operation)
            # "raise" would have a second kernel on a GPU prepare its report.
            packet = function(self.x, *state, codec, nonfinite="zero")
            before = self.reset if state else None
            return TimedCall(
                call=lambda: function(self.x, *state, codec, nonfinite="zero", out=packet), before=before
            )
        packets = self.packets(case.codec, REDUCED if case.operation == "reduce" else 1)
        if case.operation == "reduce":
            reduced = dance.reduce(packets, codec=codec, nonfinite="zero")
            return TimedCall(call=lambda: dance.reduce(packets, codec=codec, nonfinite="zero", out=reduced))
        add = case.operation == "decode_add"
        weight = 2.0**-20 if add else 1.0  # with weight 1 the sum would grow over thousands of calls
        work = TimedCall(call=lambda: dance.decode(packets[0], out=self.target, add=add, weight=weight))
        work.call()
        return work

    def packets(self, codec: str, count: int) -> list[Any]:
        """Returns packets of the input with different seeds."""
        known = self._received.setdefault(codec, [])
        known += [dance.encode(self.x, codec, seed=seed) for seed in range(len(known), count)]
        return known[:count]

    def relative_error(self, decoded: Any) -> float:
        """Returns ||decoded - x|| / ||x||."""
        x = self.machine.host(self.x).astype(np.float64)
        return float(np.linalg.norm(decoded - x) / max(np.linalg.norm(x), 1e-300))


def cases(config: BenchConfig) -> list[Case]:
    """Returns the cases of a config in order; raises ValueError for unknown names and wrong numbers."""
    for operation in config.operation:
        if operation not in OPERATIONS:
            raise ValueError(
                f"bench: --operation: unknown operation {operation!r}; choose from {', '.join(OPERATIONS)}"
            )
    for name in ("threads", "repetitions"):
        if getattr(config, name) < 1:
            raise ValueError(f"bench: --{name}: expected at least 1, got {getattr(config, name)}")
    element_nbytes(config.dtype)
    codecs = [str(codec_of(text)) for text in config.codec or default_codecs()]
    found = []
    for numel in (elements(text) for text in config.numel):
        for codec in codecs:
            found += [Case(codec=codec, operation=o, numel=numel) for o in config.operation if o != "mix"]
        if "mix" in config.operation:
            found.append(Case(codec="-", operation="mix", numel=numel))
    if not found:
        raise ValueError("bench: nothing to measure; name at least one size, operation and codec")
    return found


def default_codecs() -> tuple[str, ...]:
    """Returns every codec with its defaults, as text."""
    return tuple(_EXAMPLES.get(kind.name, kind.name) for kind in CODECS)


def codec_of(text: str, command: str = "bench") -> Codec:
    """Returns the codec that --codec of ``command`` names."""
    try:
        return dance.codec(text)
    except ValueError as error:
        raise ValueError(f"{command}: --codec: {error}") from None


def elements(text: str, command: str = "bench") -> int:
    """Returns a number of elements from --numel of ``command``: "4096", "64Ki", "16Mi"."""
    digits, factor = (text[:-2], _UNITS[text[-2:]]) if text[-2:] in _UNITS else (text, 1)
    if not digits.isdecimal() or not 0 < int(digits) * factor <= 1 << 30:
        raise ValueError(
            f"{command}: --numel: expected 1 to 1Gi elements, for example 4096, 64Ki or 16Mi, got {text!r}"
        )
    return int(digits) * factor


def measure(
    config: BenchConfig,
    on_case: Callable[[Case], None] | None = None,
    *,
    chosen: Sequence[Case] | None = None,
) -> Measurements:
    """Measures every case (or those chosen), and its bare pass, in rounds over all cases of a size."""
    wanted = cases(config) if chosen is None else list(chosen)
    machine: Machine = CudaMachine() if config.device == "cuda" else CpuMachine(config.threads)
    peers = load_peers() if config.peers else None
    found = Measurements(peak_gb_s=machine.peak_gb_s)
    try:
        with _native.num_threads(config.threads):
            if peers is not None:
                peers.set_num_threads(config.threads)
            for numel in dict.fromkeys(case.numel for case in wanted):
                bed = Bed(machine, numel, config.dtype)
                timings: list[_Timing] = []
                for case in (case for case in wanted if case.numel == numel):
                    if on_case is not None:
                        on_case(case)
                    try:
                        prepared = _prepare(bed, case, peers, config.device)
                    except UnavailableError as error:
                        found.not_built.append((case, str(error)))
                        continue
                    for result, work, bare in prepared:
                        found.results.append(result)
                        timings += [(result.copies_s, bed.memcpy(), None), (result.bare_s, bare, None)]
                        timings.append((result.rounds_s, work, result.eager_s))
                _time(machine, timings, config.repetitions)
    finally:
        machine.close()
    if not found.results:
        raise UnavailableError(f"bench: nothing could be measured; the first reason: {found.not_built[0][1]}")
    return found


def _prepare(bed: Bed, case: Case, peers: Any, device: str) -> list[tuple[Measurement, TimedCall, TimedCall]]:
    """Returns a measurement without times, its call and the bare pass, for the case and for each peer."""
    work = bed.work(case)
    bare, moved = bed.bare_pass(case)
    new = partial(Measurement, case=case, input_nbytes=bed.input_nbytes, bytes_moved=moved / bed.numel)
    found = [(own := new(), work, bare)]
    if case.operation != "mix":
        (packet,) = bed.packets(case.codec, 1)
        own.bytes_per_element = packet.nbytes / bed.numel
        if case.operation == "encode":
            own.relative_error = bed.relative_error(bed.machine.host(dance.decode(packet)))
    for peer in [] if peers is None else peers.prepared(case.codec, case.operation, bed, device):
        result = new(peer=peer.name, bytes_per_element=peer.nbytes and peer.nbytes / bed.numel)
        if case.operation == "encode" and peer.decoded is not None:
            peer.work.call()
            result.relative_error = bed.relative_error(peer.decoded())
        found.append((result, peer.work, bare))
    return found


def _time(machine: Machine, timings: Sequence[_Timing], rounds: int) -> None:
    """Times all calls in turn, round after round: the speed of a machine changes within seconds."""
    timers: list[tuple[list[float], Callable[[], float]]] = []
    if isinstance(machine, CudaMachine):
        machine.warm_up()
    for seconds, work, eager_s in timings:
        calls = _calls(machine, work)
        eager = partial(machine.seconds, work, calls)
        if isinstance(machine, CpuMachine):
            timers.append((seconds, eager))
        else:
            timers.append((seconds, machine.recorded(work, calls) or eager))
            timers += [] if eager_s is None else [(eager_s, eager)]
    for _ in range(rounds):
        for seconds, timer in timers:
            seconds.append(timer())


def _calls(machine: Machine, work: TimedCall) -> int:
    """Returns how many calls one timing needs; also the warm-up."""
    machine.seconds(work, 1)
    once = machine.seconds(work, 1)
    if once < _MIN_TIMING_S:
        once = max(machine.seconds(work, 3), 1e-8)
    return max(1, min(10_000, int(_MIN_TIMING_S / once)))


@lru_cache(maxsize=1)
def load_peers() -> Any:
    """Returns the package benchmarks/peers of the source tree; UnavailableError where there is none."""
    places = [Path.cwd(), Path(__file__).resolve().parents[2]]
    for folder in (place / "benchmarks" / "peers" for place in places):
        # Loaded by path: other distributions also install a module named benchmarks.
        init = folder / "__init__.py"
        if init.is_file():
            spec = importlib.util.spec_from_file_location(
                "dance_peers", init, submodule_search_locations=[str(folder)]
            )
            assert spec is not None
            assert spec.loader is not None
            module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            return module
    raise UnavailableError(
        f"bench: --peers: no benchmarks/peers in {places[0]}; run from the source tree, or without --peers"
    )


def report(config: BenchConfig, run: Measurements) -> dict[str, Any]:
    """Returns the output of `dance bench --json`: the machine and an object for each case."""
    info = dance.info()
    return {
        "version": info["version"],
        "device": config.device,
        "dtype": config.dtype,
        "cpu_target": info["cpu_target"],
        "threads": config.threads,
        "repetitions": config.repetitions,
        "peak_gb_s": run.peak_gb_s,
        "roof": [{"numel": numel, "gb_s": gb_s} for numel, gb_s in run.roofs.items()],
        "results": [result.entry() for result in run.results],
        "not_built": [{**asdict(case), "reason": reason} for case, reason in run.not_built],
    }


def print_table(config: BenchConfig, run: Measurements) -> None:
    """Prints the measurements, with a table for each size."""
    from rich import box
    from rich.console import Console
    from rich.table import Table

    console = Console(highlight=False)
    where = f"CPU, {dance.info()['cpu_target']}, {config.threads} thread(s)"
    where = "this GPU" if config.device == "cuda" else where
    for numel, roof in run.roofs.items():
        peak = f", of the memory's peak of {run.peak_gb_s:.0f}" if run.peak_gb_s else ""
        table = Table(
            title=f"{sized(numel)} {config.dtype} elements - {where}",
            title_justify="left",
            caption=f"fastest bare pass: {roof:.1f} GB/s read and written{peak}",
            caption_justify="left",
            box=box.SIMPLE_HEAD,
            pad_edge=False,
            padding=(0, 1, 0, 0),
        )
        table.add_column("", min_width=19, overflow="fold")
        eager = config.device == "cuda"
        for column in ("GB/s", "x bare pass", "min..max", "B/elem.", "error", *["eager"] * eager):
            table.add_column(column, justify="right", no_wrap=True)
        last = None
        for result in (r for r in run.results if r.case.numel == numel):
            if result.case.codec != last:
                last = result.case.codec
                table.add_row("no codec" if last == "-" else last)
            ratios = result.ratios(result.bare_s)
            table.add_row(
                f"  {result.case.operation}" if result.peer is None else f"    {result.peer}",
                f"{result.gb_s:.2f}",
                f"{statistics.median(ratios):.2f}",
                f"{ratios[0]:.2f}..{ratios[-1]:.2f}",
                "" if result.bytes_per_element is None else f"{result.bytes_per_element:.3f}",
                "" if result.relative_error is None else f"{result.relative_error:.1e}",
                *(
                    f"{1e-9 * result.input_nbytes / statistics.median(result.eager_s):.2f}"
                    for _ in range(eager)
                ),
            )
        print_whole(table)
    if config.device == "cuda":
        console.print(
            "GB/s are those of the GPU alone, from CUDA graphs; eager: with a call of the host for each"
        )
    if config.peers and all(result.peer is None for result in run.results):
        console.print(
            "no peers: they need torch (others: docs/results.md), float32 of a multiple of 256 elements, "
            "and the codec's default options"
        )
    for reason in dict.fromkeys(reason for _, reason in run.not_built):
        without = dict.fromkeys(f"{c.codec} {c.operation}" for c, found in run.not_built if found == reason)
        console.print(f"not built: {', '.join(without)}: {reason}", markup=False)


def sized(numel: int) -> str:
    """Returns a number of elements as text, 16777216 as "16Mi"."""
    for unit, size in reversed(_UNITS.items()):
        if numel % size == 0:
            return f"{numel // size}{unit}"
    return str(numel)
