"""The races on cells: their machines, their links and their entries."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from benchmarks.paper.attached import NEVER, AcGan, MdGan
from benchmarks.paper.nodes import Method
from benchmarks.paper.rivals import Alone, FlGan

AC_GAN = "AC-GAN"
FL_GAN = "FL-GAN"
MD_GAN = "MD-GAN"
ALONE = "sites alone"
CENTRAL = "central training"

_RATE = 2e-3
_PLAIN = AcGan(learning_rate=_RATE, has_sectors=False)
_FILLED = replace(_PLAIN, rounding="nearest", fill_links=True)
_FIT = replace(_FILLED, extra_steps=8)  # the settings of `dance fit`
# A mean of steps is shorter than each. In 250 steps of seed 3, twice the rate lowers the KID from 3.7 to 2.5.
_FL_GAN = FlGan(learning_rate=2 * _RATE, every=5, codec="eden:bits=3", has_sectors=False, overlaps=True)
# Two bits were better than one on seed 0. The fast sites take eight steps while the slow ones take two.
_PACED_FL_GAN = replace(_FL_GAN, every=2, extra_steps=32, averaged_steps=4, codec="eden:bits=2")
_MD_GAN = MdGan(learning_rate=_RATE, has_sectors=False, rounding="nearest", extra_steps=8, swap_every=NEVER)
_ALONE = Alone(learning_rate=_RATE)


@dataclass(frozen=True)
class Entry:
    method: Method
    seeds: int = 1
    mbps: float | None = None
    """In place of the race's links."""


@dataclass(frozen=True, kw_only=True)
class Race:
    """Its first entry is ours."""

    name: str
    step_times_s: tuple[float, ...]
    mbps: float | None = None
    """Otherwise each site follows its trace."""
    trace_scale: float = 1.0
    seconds: float = 0.0
    steps: int = 0
    num_snapshots: int = 1
    keeps_variety: bool = False
    """Whether all entries have fixed noise and a floor under their distances, as `dance fit` does."""
    entries: Mapping[str, Entry]

    @property
    def times_s(self) -> list[float]:
        return [self.seconds * (index + 1) / self.num_snapshots for index in range(self.num_snapshots)]

    def __str__(self) -> str:
        times = ", ".join(f"{step_s:g}" for step_s in self.step_times_s)
        links = f"have {self.mbps:g} Mbit/s" if self.mbps else "follow their traces"
        if self.trace_scale != 1:
            links += f", at {self.trace_scale:g} times the recorded rates"
        length = f"{self.steps} steps" if self.steps else f"{self.seconds:g} seconds"
        cure = f"{'with' if self.keeps_variety else 'without'} fixed noise and the floor against collapses"
        return (
            f"The sites take {times} seconds per step, and their links {links}. They train for {length}, "
            f"{cure}."
        )


def _fix_codecs(image: str, feedback: str, seeds: int = 1) -> Entry:
    return Entry(replace(_FIT, image=image, feedback=feedback, fill_links=False), seeds)


EQUAL = Race(
    name="equal",
    step_times_s=(0.56,) * 5,
    mbps=10,
    seconds=160,
    num_snapshots=4,
    entries={
        AC_GAN: Entry(_FIT, 3),
        FL_GAN: Entry(_FL_GAN, 3),
        MD_GAN: Entry(_MD_GAN),
        ALONE: Entry(_ALONE),
        CENTRAL: Entry(_ALONE),
    },
)
LONG = replace(
    EQUAL,
    name="long",
    seconds=520,
    keeps_variety=True,
    entries={AC_GAN: Entry(_FIT), FL_GAN: Entry(_FL_GAN), ALONE: Entry(_ALONE)},
)
UNEQUAL = Race(
    name="unequal",
    step_times_s=(0.35, 0.7, 1.4, 0.35, 1.4),
    seconds=160,
    num_snapshots=4,
    entries={
        AC_GAN: Entry(_FIT, 3),
        FL_GAN: Entry(_PACED_FL_GAN, 3),
        MD_GAN: Entry(_MD_GAN, 3),
        ALONE: Entry(_ALONE),
        CENTRAL: Entry(_ALONE),
    },
)
BITS = Race(
    name="bits",
    step_times_s=(0.3,) * 3,
    mbps=1,
    steps=300,
    entries={
        "filled links, nearest": Entry(_FILLED, 3),
        "uncompressed, on fast links": Entry(
            replace(_PLAIN, image="none", feedback="none", gossip="none"), 3, mbps=1000
        ),
        "filled links, nearest, no gossip": Entry(replace(_FILLED, every=NEVER)),
    },
)
TRACES = Race(
    name="traces",
    step_times_s=(0.3,) * 3,
    trace_scale=0.25,
    seconds=300,
    num_snapshots=2,
    entries={
        "the estimator": Entry(_FIT, 3),
        "8 and 4 bits": _fix_codecs("int8", "eden:bits=4"),
        "4 and 2 bits": _fix_codecs("int4", "eden:bits=2", seeds=3),
        "2 and 1 bits": _fix_codecs("eden:bits=2", "eden:bits=1"),
    },
)
RACES = {race.name: race for race in (EQUAL, LONG, UNEQUAL, BITS, TRACES)}
