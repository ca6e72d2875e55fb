"""The ways of training that are compared, and their learning rates. Those were chosen on seed 0."""

from __future__ import annotations

from typing import Any

DDP = "DDP"
ALONE = "alone"
ONCE = "averaged once"
LINE = "line"
FLOOR = "floor"  # plain "lowrank" on a link so slow that it never leaves its lowest rate
LOOK_AHEAD = "look-ahead"  # without compression
SHORT = "look-ahead, short"  # the same with a schedule of fewer steps
SHORT_SHARE = 0.7

LOCAL_SGD_TASKS = ("classification", "two texts", "LoRA", "from scratch")

_RECOMMENDED = {"every": 5, "delay": 1, "codec": "eden:bits=1", "scale_lr": True}
OPTIONS: dict[str, dict[str, Any]] = {
    LINE: _RECOMMENDED,
    # These three remove the codec, the delay and the interval, one after the other.
    "uncompressed": _RECOMMENDED | {"codec": "none"},
    "undelayed": _RECOMMENDED | {"codec": "none", "delay": 0},
    "every-step": _RECOMMENDED | {"codec": "none", "delay": 0, "every": 1},
    "unscaled": _RECOMMENDED | {"scale_lr": False},
    # A momentum of 0.5 doubles the steps, as scale_lr does on four ranks.
    "momentum": _RECOMMENDED | {"scale_lr": False, "outer_optimizer": {"lr": 1.0, "momentum": 0.5}},
    "sparse": _RECOMMENDED | {"every": 2, "codec": "topk:ratio=0.08,values=sign"},
    FLOOR: {"codec": "lowrank"},
    "0.25 bits": {"codec": "lowrank:bits=0.25"},
    "0.5 bits": {"codec": "lowrank:bits=0.5"},
    "1 bit": {"codec": "lowrank:bits=1"},
    "2 bits": {"codec": "lowrank:bits=2"},
    "0.25 bits, no look-ahead": {"codec": "lowrank:bits=0.25", "look_ahead": 0},
    "sign": {"codec": "sign", "look_ahead": 0},
    "sign, look-ahead": {"codec": "sign", "look_ahead": "auto"},
    LOOK_AHEAD: {"codec": "none", "look_ahead": "auto"},
    SHORT: {"codec": "none", "look_ahead": "auto"},
}
"""The arguments of `dance.integrations.attach`; ``outer_optimizer`` holds those of `OuterSGD`."""

RATES = {
    "classification": {1: 1e-3, 2: 1e-3, 4: 1.5e-3},
    "two texts": {1: 6e-4, 2: 1.5e-3, 4: 2e-3},
    "LoRA": {1: 5e-3, 2: 7e-3, 4: 1e-2},
    "from scratch": {1: 1.2e-3, 4: 2e-3},
    "CNN": {1: 0.025, 4: 0.05},
    "Muon": {1: 1.2e-2, 4: 1.2e-2},
    "large batch": {1: 2e-3, 4: 3e-3},
    "long run": {1: 1.2e-3, 4: 2e-3},
    "whole model": {1: 4e-4, 4: 6e-4},
    "wide model": {1: 7e-4, 4: 1e-3},  # not tuned: a third of the large batch's
}
"""By task and number of ranks, the best rate for DDP, which all ways take too; at 1, for training alone.

A task runs only with the numbers of ranks that have a rate.
"""
