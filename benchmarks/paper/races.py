"""The races: their tasks, the settings that each method tries, and the rows of their results."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.paper.attached import NEVER, AcGan, MdGan
from benchmarks.paper.entries import Entry, Race
from benchmarks.paper.rivals import Alone, FlGan
from benchmarks.paper.tasks import Task

_RIDES = ("bus_1", "car_2", "ferry_2", "metro_2", "train_1", "tram_10", "bus_2", "car_3")
TRACES = tuple(f"norway_{ride}" for ride in _RIDES)
AC_GAN = "AC-GAN"
FL_GAN = "FL-GAN"
MD_GAN = "MD-GAN"
POOLED = "pooled sites"

_EPOCH = 100  # steps at a site with 800 images
_FL_GAN = FlGan(learning_rate=0.003, every=10, codec="eden:bits=1", overlaps=True)
_MD_GAN = MdGan(learning_rate=0.003, swap_every=NEVER)
_PUBLISHED_FL_GAN = {"every": _EPOCH, "codec": "none", "has_sectors": False, "overlaps": False}
_PUBLISHED_MD_GAN = {
    "swap_every": _EPOCH,
    **dict.fromkeys(["image", "feedback", "swap_codec"], "none"),
    **dict.fromkeys(["has_sectors", "matches"], False),
}
_FIELD = {name: Entry(name, 3) for name in (AC_GAN, FL_GAN, MD_GAN, POOLED)}


def _fix_codecs(image: str, feedback: str, seeds: int = 1) -> Entry:
    return Entry(AC_GAN, seeds, {"image": image, "feedback": feedback})


_PARTS = {
    "AC-GAN without gossip": Entry(AC_GAN, 3, {"every": NEVER}),
    "AC-GAN without sectors": Entry(AC_GAN, 3, {"has_sectors": False}),
    "AC-GAN at lag 0": Entry(AC_GAN, 3, {"pipeline": 0}),
    "AC-GAN at 8 and 4 bits": _fix_codecs("int8", "eden:bits=4"),
    "AC-GAN at 4 and 2 bits": _fix_codecs("int4", "eden:bits=2", seeds=3),
    "AC-GAN at 4 and 1 bits": _fix_codecs("int4", "eden:bits=1"),
    "AC-GAN at 2 and 1 bits": _fix_codecs("eden:bits=2", "eden:bits=1"),
}

CLASSES = Race(
    name="classes",
    task=Task(sites=4, site_images=800, is_sorted=True),
    seconds=40,
    trials={
        AC_GAN: [AcGan(learning_rate=rate) for rate in (0.003, 0.01)],
        FL_GAN: [
            _FL_GAN,
            replace(_FL_GAN, learning_rate=0.01),
            replace(_FL_GAN, learning_rate=0.01, augments=True),
            replace(_FL_GAN, learning_rate=0.01, codec="eden:bits=2", every=20),
            replace(_FL_GAN, learning_rate=0.01, codec="eden:bits=2", overlaps=False),
        ],
        MD_GAN: [
            _MD_GAN,
            replace(_MD_GAN, learning_rate=0.01),
            replace(_MD_GAN, learning_rate=0.01, swap_every=_EPOCH),
            replace(_MD_GAN, learning_rate=0.01, augments=True),
        ],
        POOLED: [Alone(learning_rate=rate) for rate in (0.003, 0.01)],
    },
    entries={
        **_FIELD,
        "FL-GAN as published": Entry(FL_GAN, changes=_PUBLISHED_FL_GAN),
        "MD-GAN as published": Entry(MD_GAN, changes=_PUBLISHED_MD_GAN),
        **_PARTS,
    },
)
ALIKE = Race(
    name="alike",
    task=Task(sites=8, site_images=100, is_sorted=False),
    seconds=90,
    trials={
        AC_GAN: [
            AcGan(learning_rate=0.003, every=20),
            AcGan(learning_rate=0.01, every=20),
            AcGan(learning_rate=0.01, every=20, augments=True),
            AcGan(learning_rate=0.01, every=20, gossip="eden:bits=1"),
        ],
        FL_GAN: [_FL_GAN, replace(_FL_GAN, learning_rate=0.01), replace(_FL_GAN, augments=True)],
        MD_GAN: [MdGan(learning_rate=0.01, swap_every=every) for every in (20, _EPOCH)],
        POOLED: [Alone(learning_rate=rate, augments=True) for rate in (0.003, 0.01)],
    },
    entries={**_FIELD, MD_GAN: Entry(MD_GAN), "AC-GAN, gossip every 160": Entry(AC_GAN, 3, {"every": None})},
)
RACES = {race.name: race for race in (CLASSES, ALIKE)}
