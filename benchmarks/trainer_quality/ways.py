"""The ways of training that are compared, and their learning rates. All were chosen on seed 0."""

from __future__ import annotations

from typing import Any

DDP, ALONE, ONCE, LINE, UNSCALED = "DDP", "alone", "averaged once", "line", "unscaled"
OPTIONS: dict[str, dict[str, Any]] = {
    LINE: {"every": 5, "delay": 1, "codec": "eden:bits=1", "scale_lr": True},
}
"""The arguments of `dance.integrations.attach`; those of `LINE` are the README's."""
OPTIONS[UNSCALED] = OPTIONS[LINE] | {"scale_lr": False}

RATES = {
    "classification": {1: 1e-3, 2: 1e-3, 4: 1.5e-3},
    "two texts": {1: 6e-4, 2: 1.5e-3, 4: 2e-3},
    "LoRA": {1: 5e-3, 2: 7e-3, 4: 1e-2},
}
"""By task and number of ranks, the best rate for DDP, which the line takes too; at 1, for training alone."""
