"""Runs a command as every rank of a group whose links are shaped; needs root, ip, tc and util-linux.

    python -m benchmarks.testbed --ranks 4 --rate 100mbit -- python train.py
    python -m benchmarks.testbed --profile intercontinental -- python train.py

Each rank runs in a network namespace of its own, with torchrun's environment, behind such a link.
--steps and --trace change the rate of all links while the command runs, over and over. The
first rank that fails ends all; nothing is left behind, however it ends.
"""

from __future__ import annotations

import contextlib
import json
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.profiles import PROFILES, Profile
from benchmarks.testbed.ranks import Ranks, end_on_sigterm
from benchmarks.testbed.replay import Replay, parse_steps
from dance.bandwidth import Trace, parse_trace, read_trace
from dance.bandwidth.link import parse_link
from dance.bandwidth.units import parse_seconds

COMMAND = "python -m benchmarks.testbed"


@dataclass(frozen=True, kw_only=True)
class Config:
    """The links, and what changes their rate."""

    ranks: int = 2
    """How many ranks, each in a namespace of its own."""
    profile: str = "near"
    """A named link, which the next five options change: near (100mbit), distant (and a round trip of 100 ms),
    continental (and a loss of 0.003), intercontinental (150 ms, 0.01), bursty or home."""
    rate: str | None = None
    """Rate of every link, all headers included: 100mbit, 1gbit, or up and down as in 20mbit/200mbit."""
    delay: str | None = None
    """What every frame takes from node to node beyond that, one way: 20ms."""
    jitter: str | None = None
    """The most that a frame takes in addition, at random: 5ms."""
    loss: float | None = None
    """The share of packets that is lost in each direction: 0.01."""
    burst: str | None = None
    """Loses them in outages of this mean length, and not independently: 5ms."""
    bbr: bool = True
    """Let programs select the congestion control BBR."""
    steps: str | None = None
    """Rates and how long each lasts, over and over: 100mbit@10s,10mbit@10s."""
    trace: str | None = None
    """A file of the rate over time (dance.bandwidth.read_trace), or a synthetic one such as
    cellular:20,seed=1 (dance.bandwidth.parse_trace), over and over."""
    floor: str = "100kbit"
    """Rates of a trace below this are raised to it: TCP would be minutes in noticing the end of an outage."""
    json: Path | None = None
    """Where to write what the rate was, and when."""


def main() -> int:
    import tyro

    own, command = _split(sys.argv[1:])
    config = tyro.cli(Config, args=own, prog=COMMAND, description=__doc__)
    if not command:
        raise SystemExit("testbed: expected a command after --, as in: --rate 100mbit -- python train.py")
    try:
        trace = _trace(config)
        profile = _profile(config)
        reason = why_unavailable()
        if reason is not None:
            raise SystemExit(f"testbed: no shaped links here: {reason}")
        return _run(config, profile, trace, command)
    except ValueError as error:
        raise SystemExit(f"testbed: {error}") from None


def _split(words: list[str]) -> tuple[list[str], list[str]]:
    at = words.index("--") if "--" in words else len(words)
    return words[:at], words[at + 1 :]


def _profile(config: Config) -> Profile:
    if config.profile not in PROFILES:
        raise ValueError(f"expected one of the profiles {', '.join(PROFILES)}, got {config.profile!r}")
    profile = replace(PROFILES[config.profile], allows_bbr=config.bbr)
    if config.rate is not None:
        link = parse_link(f"{config.rate},0ms")
        if link.trace is not None:
            raise ValueError(f"expected a rate such as 100mbit, got a trace; pass --trace {config.rate}")
        profile = replace(profile, up_mbps=link.rate_mbps, down_mbps=link.down_mbps or link.rate_mbps)
    if config.delay is not None:
        profile = replace(profile, round_trip_s=2 * _seconds(config.delay))
    if config.jitter is not None:
        profile = replace(profile, jitter_s=_seconds(config.jitter))
    if config.loss is not None:
        profile = replace(profile, loss=config.loss)
    if config.burst is not None:
        if not profile.loss:
            raise ValueError(f"--burst {config.burst} needs a loss; add --loss 0.01")
        profile = replace(profile, burst_s=_seconds(config.burst))
    return profile


def _seconds(text: str) -> float:
    seconds = parse_seconds(text)
    if seconds is None:
        raise ValueError(f"expected a time such as 20ms, got {text!r}")
    return seconds


def _trace(config: Config) -> Trace | None:
    if config.steps is not None and config.trace is not None:
        raise ValueError("expected --steps or --trace, got both; leave one out")
    if config.trace is not None:
        is_file = Path(config.trace).exists() or ":" not in config.trace
        return read_trace(config.trace) if is_file else parse_trace(config.trace)
    return None if config.steps is None else parse_steps(config.steps)


def _run(config: Config, profile: Profile, trace: Trace | None, command: list[str]) -> int:
    end_on_sigterm()
    try:
        with contextlib.ExitStack() as stack:
            bed = stack.enter_context(Testbed.of(config.ranks, profile))
            replay = None
            if trace is not None:
                floor_mbps = parse_link(config.floor).rate_mbps
                replay = stack.enter_context(Replay(bed, trace, floor_mbps=floor_mbps))
            with Ranks(bed, command) as ranks:
                code = ranks.wait()
            if config.json is not None:
                config.json.write_text(json.dumps(_entry(config, bed, replay), indent=1) + "\n")
            return code
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def _entry(config: Config, bed: Testbed, replay: Replay | None) -> dict[str, object]:
    changes = {"changes": [{"time_s": 0.0, "mbps": bed.rate_mbps}]} if replay is None else replay.entry()
    return {"ranks": config.ranks, **changes}


if __name__ == "__main__":
    raise SystemExit(main())
