"""Time to a fixed accuracy over links that change: local SGD that chooses for itself against fixed choices.

    python -m benchmarks.local_sgd.auto_training --traces FOLDER    about 5 minutes of one core

Four workers, as the rows of a matrix, learn handwritten digits: from like data, or with two or three of the
ten classes each. The packets are real, and the network is a clock that replays traces. A fixed choice trains
the same on every link, so it trains once for each seed; `every="auto"` trains on each link. The best single
choice is found in hindsight: that with the least geometric mean of its time over all links and both kinds of
data. A run that does not get there counts with twice its time. Writes benchmarks/results/auto_training.json,
and a table beside it.
"""

from __future__ import annotations

import operator
import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

import torch
from torch import Tensor

import dance
from benchmarks.findings import RESULTS, Findings, findings, heading, save, say
from benchmarks.markdown import table, write_page
from benchmarks.race import TASKS, Link, Network, Point, Strategy, Workers, train
from dance.bandwidth import LinkMeter, Trace, parse_trace, read_trace
from dance.bandwidth.reading import read_slowest
from dance.codecs.speed import CodecSpeed
from dance.local_sgd.choice import CANDIDATES, Choice
from dance.local_sgd.limits import Limits
from dance.local_sgd.message import Message
from dance.local_sgd.outer import choose_decay, choose_outer_rate
from dance.local_sgd.tuner import Tuner, make_sketch
from dance.plan import adds_again, for_two_hops

MODULE = "benchmarks.local_sgd.auto_training"
AUTO = "auto"
LOOPBACK = "loopback"
STEPPING = ("steps:1,100@5s", "steps:300,3,30@8s")
_SPARSE = CANDIDATES[-2]
FIXED = (
    *((codec, 1, 0) for codec in CANDIDATES),
    *(("int8", 4, 0), ("eden:bits=1", 4, 1), (_SPARSE, 4, 0), (_SPARSE, 20, 5)),
)
Over = tuple[Trace, float]  # and the latency of a phase in seconds
_FLOOR_SHARE = 0.02  # of the mean rate: what outages are raised to
TARGETS = {"by class": 0.9, "alike": 0.95}
"""The accuracy to be reached, for each way to divide the data."""
_SMOOTHED = 3  # tests in a row, whose mean has to reach the accuracy


@dataclass(frozen=True, kw_only=True)
class Config:
    """What is measured; the defaults are those of the published table."""

    traces: Path | None = None
    """A folder with subfolders of measured traces (dance.bandwidth.read_trace); None: synthetic ones."""
    each: int = 3
    """Traces drawn from each subfolder."""
    seeds: int = 3
    """Runs of each choice."""
    steps: int = 400
    """Most steps of a run, over which the learning rate falls."""
    step_ms: float = 100.0
    """Time of a step."""
    latency_ms: float = 10.0
    """Of a phase of a message."""
    out: Path | None = RESULTS / "auto_training.json"
    """Where the JSON goes, and the table."""


class Arrival:
    """A result on its way: over each of the links at its own time."""

    def __init__(self, link: Replayed, result: Tensor, at_s: list[float]) -> None:
        self._link, self._result, self._at_s = link, result, at_s

    def wait(self) -> Tensor:
        self._link.clocks = [*map(max, self._link.clocks, self._at_s)]
        self._link.seconds = self._link.clocks[0]
        return self._result


class Replayed(Link):
    """A run whose messages travel over several links at once, each with a clock and a trace of its own."""

    def __init__(self, *args: Any, over: Sequence[Over], **options: Any) -> None:
        super().__init__(*args, **options)
        self.traces = [trace for trace, _ in over]
        self._latencies_s = [latency_s for _, latency_s in over]
        self.clocks = [0.0] * len(over)
        self._free_s = [0.0] * len(over)
        self.latest = Message(())  # as `LocalSGD` would see it on the first link
        self.meter = LinkMeter()  # of that link

    def compute(self) -> None:
        super().compute()
        self.clocks = [each + self._step_s for each in self.clocks]

    def _message(self, result: Tensor, num_bytes: int, phases: int) -> Any:
        self.bytes_sent += num_bytes
        starts = [*map(max, self.clocks, self._free_s)]
        self._free_s = [
            each.finish_s(start, num_bytes) for each, start in zip(self.traces, starts, strict=True)
        ]
        late_s = phases * self._latencies_s[0]
        wire_s = self._free_s[0] - starts[0]
        self.latest = Message((), seconds=wire_s + late_s, wire_s=wire_s, bytes_sent=num_bytes)
        self.meter.observe(num_bytes, wire_s)
        return Arrival(
            self, result, [*map(operator.add, self._free_s, (phases * each for each in self._latencies_s))]
        )


class Local(Strategy):
    """What `dance.local_sgd.LocalSGD` does, with the workers as rows; without a choice it makes its own."""

    rate = 4e-3

    def __init__(self, choice: Choice | None) -> None:
        self.choice = choice
        self.chosen: list[tuple[int, str]] = []

    def start(self, workers: Workers, link: Link) -> None:
        assert isinstance(link, Replayed)
        self.common = workers.weights[0].detach().clone()
        self.residual = torch.zeros_like(workers.weights)
        self.tuner: Tuner | None = None
        self.flying: tuple[slice, Tensor, Any, int, tuple[Tensor, int] | None] | None = None
        self.since = 0
        if self.choice is None:
            numel = len(self.common)
            sizes = [numel * (k + 1) // 16 - numel * k // 16 for k in range(16)]
            codecs = tuple(map(dance.codec, CANDIDATES))
            copied_s = link.traces[0].finish_s(0.0, 8 * numel)  # a tree of depth 2; before the run begins
            self.tuner = Tuner(
                *(sizes, link.workers, codecs, None, Limits(), lambda: link.clocks[0], copied_s),
                speed_of=lambda codec: CodecSpeed(encode_s=0.0, decode_s=0.0),
            )
            self.follow(self.tuner.choice, link)
        else:
            self.follow(self.choice, link)

    def follow(self, choice: Choice, link: Link) -> None:
        if choice == self.choice and self.chosen:
            return
        self.chosen.append((link.steps, str(choice)))
        if choice.codec.name not in ("topk", "dgc"):
            self.residual.zero_()
        self.choice, self.since = choice, 0
        self.parts = max(1, choice.every // choice.delay) if choice.delay else 1

    def after_step(self, weights: Tensor, link: Link) -> None:
        if self.tuner is not None:
            self.tuner.count_step()
        if self.flying is not None and link.steps >= self.flying[3]:
            self.land(weights, link)
        choice, self.since = self.choice, self.since + 1
        assert choice is not None
        due = self.since * self.parts // choice.every
        if (self.since - 1) * self.parts // choice.every < due:
            if self.flying is not None:
                self.land(weights, link)
            self.send(weights, link, due - 1)
            if self.since == choice.every:
                self.since = 0
            if not choice.delay:
                self.land(weights, link)
        if self.tuner is not None:
            self.tuner.start_step_timer()

    def send(self, weights: Tensor, link: Link, part: int) -> None:
        assert self.choice is not None
        numel = len(self.common)
        where = slice(numel * part // self.parts, numel * (part + 1) // self.parts)
        sent = weights[:, where].clone()
        change, owed, rows = self.common[where] - sent, self.residual[:, where], None
        if self.tuner is not None and self.tuner.wants_row():
            own = self.tuner.make_row([change[0]])
            rows = own.repeat(len(change), 1)
            rows[:, -len(make_sketch([])) :] = torch.stack([make_sketch([each]) for each in change])
        codec = str(self.choice.codec)
        arrival = link.send_mean(change, codec, None if codec == "none" else owed, two_hops=True)
        at = None if rows is None else (rows, link.steps)
        self.flying = where, sent, arrival, link.steps + self.choice.delay, at

    def land(self, weights: Tensor, link: Link) -> None:
        assert self.choice is not None
        assert self.flying is not None
        assert isinstance(link, Replayed)
        (where, sent, arrival, _, rows), self.flying = self.flying, None
        codec, hops = self.choice.codec, 1
        if adds_again(codec, link.workers):
            codec, hops = for_two_hops(codec, link.workers), 2
        decay = choose_decay(codec)
        self.common[where] -= choose_outer_rate(codec, decay, hops) * arrival.wait()
        self.residual[:, where] *= decay
        weights[:, where] += self.common[where] - sent
        if self.tuner is not None:
            if rows is not None:
                self.tuner.merge_rows(*rows)
            reading = read_slowest([link.meter], num_senders=1)
            self.tuner.measure_message(self.choice.codec, sent.shape[1], link.latest, reading)
            sent_parts = self.since * self.parts // self.choice.every if self.choice.delay else 0
            if not sent_parts or 4 * self.tuner.choice.every <= self.choice.every:
                self.follow(self.tuner.choice, link)

    def result(self, weights: Tensor) -> Tensor:
        return self.common


class ReachedError(Exception):
    """The accuracy is reached."""


def seconds_to(
    config: Config, data: str, choice: Choice | None, over: Sequence[Over], seed: int
) -> dict[str, Any]:
    """Returns the seconds until the accuracy is reached ``over`` each of some links, None where it is not."""
    links: list[Replayed] = []
    accuracies: list[float] = []

    def make_link(*args: Any, **options: Any) -> Link:
        links.append(Replayed(*args, over=over, **options))
        return links[0]

    def test(point: Point) -> None:
        accuracies.append(point.accuracy)
        if len(accuracies) >= _SMOOTHED and fmean(accuracies[-_SMOOTHED:]) >= TARGETS[data]:
            raise ReachedError

    strategy, reached = Local(choice), False
    network = Network(step_ms=config.step_ms)
    try:
        train(
            *(strategy, TASKS["digits"](), network),
            steps=config.steps,
            seed=seed,
            by_class=data == "by class",
            on_point=test,
            make_link=make_link,
        )
    except ReachedError:
        reached = True
    (link,) = links
    found = {"steps": link.steps, "bytes": link.bytes_sent, "reached": reached, "accuracy": accuracies[-1]}
    return {**found, "seconds": link.clocks, "chosen": strategy.chosen}


def links_of(config: Config) -> dict[str, Over]:
    """Returns the links by name: measured or synthetic traces, rates that step, and one without limits."""
    latency_s = config.latency_ms / 1e3
    found = {name: (trace, latency_s) for name, trace in _traces(config).items()}
    return found | {LOOPBACK: (parse_trace("steps:10000,10000@10s"), 5e-5)}


def _traces(config: Config) -> dict[str, Trace]:
    found = {text: parse_trace(text) for text in STEPPING}
    if config.traces is None:
        texts = ("cellular:2", "cellular:20", "cellular:200", "walk:1", "walk:10", "markov:100,3")
        return {text: parse_trace(text) for text in texts} | found
    chance = random.Random(0)
    for folder in sorted(each for each in config.traces.iterdir() if each.is_dir()):
        files = chance.sample(sorted(folder.glob("*.txt")), config.each)
        found |= {f"{folder.name}/{path.stem}": _raised(read_trace(path)) for path in sorted(files)}
    return found


def _raised(trace: Trace) -> Trace:
    """Returns a trace whose outages are slow, so that no message waits for minutes."""
    floor = _FLOOR_SHARE * trace.mean_mbps(0.0, trace.period_s)
    return Trace(times_s=trace.times_s[:-1], mbps=trace.mbps.clip(min=floor))


def main() -> int:
    import tyro

    config = tyro.cli(Config, prog=f"python -m {MODULE}", description=__doc__)
    torch.set_num_threads(1)
    links = links_of(config)
    with findings(MODULE, config.out) as found:
        for seed in range(config.seeds):
            for data in TARGETS:
                _run(found, config, data, seed, links)
                if config.out is not None:
                    save(found, config.out)
    text = page(found)
    print(text)
    if config.out is not None:
        write_page(config.out, "Time to an accuracy over changing links", text)
    return 0 if found.complete else 1


def _run(found: Findings, config: Config, data: str, seed: int, links: dict[str, Over]) -> None:
    """Adds the runs of all fixed choices, and those that choose for themselves, with one seed."""
    say(f"seed {seed}, {data}")
    for text, every, delay in FIXED:
        choice = Choice(codec=dance.codec(text), every=every, delay=delay)
        run = seconds_to(config, data, choice, [*links.values()], seed)
        seconds = dict(zip(links, run.pop("seconds"), strict=True))
        found.records.append({"way": str(choice), "data": data, "seed": seed, **run, "links": seconds})
    for name, link in links.items():
        run = seconds_to(config, data, None, [link], seed)
        seconds = {name: run.pop("seconds")[0]}
        found.records.append({"way": AUTO, "data": data, "seed": seed, **run, "links": seconds})


Times = dict[tuple[str, str], float]
"""Mean seconds by data and link."""


def page(found: Findings) -> str:
    """Returns the tables."""
    ways = {way: _times(found, way) for way in found.values("way")}
    means = {way: geometric_mean([*times.values()]) for way, times in ways.items()}
    best = min((way for way in means if way != AUTO), key=means.__getitem__)
    divided = found.values("data")
    own = {
        data: {way: geometric_mean([t for (d, _), t in ways[way].items() if d == data]) for way in ways}
        for data in divided
    }
    rows = [
        [
            way,
            f"{means[way]:.1f}",
            *(f"{own[data][way]:.1f}" for data in divided),
            f"{means[way] / means[AUTO]:.2f}",
        ]
        for way in sorted(means, key=means.__getitem__)
    ]
    columns = ("", "all", *divided, "of auto")
    links = [
        [link, data, *(f"{ways[way][data, link]:.1f}" for way in (AUTO, best)), _least(ways, data, link)]
        for data, link in ways[AUTO]
    ]
    return "\n\n".join(
        (
            heading(found),
            "From a simulator, with a copy of the method and not `LocalSGD` itself. "
            "Seconds to the accuracy, geometric means over the links:",
            table(columns, rows, left=1),
            f"The best single choice is {best}; last column: the best fixed one for that link, in hindsight.",
            table(("link", "data", AUTO, "best single", "best here"), links, left=2),
        )
    )


def _times(found: Findings, way: str) -> Times:
    seconds: dict[tuple[str, str], list[float]] = {}
    for record in found.of(way=way):
        for link, took_s in record["links"].items():
            seconds.setdefault((record["data"], link), []).append(took_s * (1 if record["reached"] else 2))
    return {key: fmean(some) for key, some in seconds.items()}


def _least(ways: dict[str, Times], data: str, link: str) -> str:
    way = min((each for each in ways if each != AUTO), key=lambda each: ways[each][data, link])
    return f"{ways[way][data, link]:.1f} ({way})"


if __name__ == "__main__":
    sys.exit(main())
