"""The paper's experiment in five minutes: AC-GAN against its baselines, over slow links that change.

Each site has other digits. Both networks together are as large as eight batches of images, as with DCGAN on
64 images of 64 pixels, and the links are slow enough to set the pace on two cores.
"""

from __future__ import annotations

from typing import Any

from dance.gan.builtin.compare.methods import Method

SECONDS = 40.0
SETTINGS: dict[str, Any] = {
    "partition": "classes:3",
    "links": "steps:0.16,0.04@5s,50ms; 0: 100mbit,1ms",
    "batch_size": 32,
    "latent": 8,
    "g_widths": [128],
    "d_widths": [128],
    "r1": 0.0,
    "evaluate_images": 1000,
    "evaluate_accuracy": "off",
    "checkpoint_every": 0,
}


def _enter(label: str, algorithm: str, rate: float, evaluate_at: tuple[int, ...], **settings: Any) -> Method:
    rates = {"g_learning_rate": rate, "d_learning_rate": rate}
    return Method(label, {"algorithm": algorithm, **rates, "evaluate_at": list(evaluate_at), **settings})


# FL-GAN is evaluated only after its own averages, since a pause would add one.
METHODS = (
    _enter(
        "AC-GAN", "ac-gan", 0.01, (10, 20, 40, 80, 140, 220, 320), codec="auto", sectors=True, topology="ring"
    ),
    _enter(
        "MD-GAN", "md-gan", 0.01, (10, 20, 40, 80, 140), codec="auto", sectors=True, **{"mdgan.period": 0}
    ),
    _enter(
        "FL-GAN",
        "fl-gan",
        0.01,
        (20, 50, 100, 200, 350, 500),
        codec="eden:bits=1",
        sectors=True,
        **{"flgan.period": 10},
    ),
    _enter("MD-GAN as published", "md-gan", 0.01, (4, 8, 14, 20), codec="none", **{"mdgan.period": 0}),
    _enter("FL-GAN as published", "fl-gan", 0.01, (60, 120, 180, 240), codec="none", **{"flgan.period": 60}),
)
