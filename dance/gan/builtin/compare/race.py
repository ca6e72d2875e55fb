"""The paper's experiment in a few minutes: AC-GAN against its baselines, over slow links that change.

Each site has other digits. Both networks together are about as large as eight batches of images, as with
DCGAN on 64 images of 64 pixels. The links are so slow that all five methods can share two cores.
"""

from __future__ import annotations

from typing import Any

from dance.gan.builtin.compare.methods import Method

SECONDS = 45.0
SETTINGS: dict[str, Any] = {
    "partition": "classes:3",
    "links": "steps:0.16,0.04@5s,100ms; 0: 100mbit,1ms",
    "batch_size": 32,
    "latent": 8,
    "g_widths": [128],
    "d_widths": [128],
    "r1": 2.0,
    "evaluate_images": 1000,
    "evaluate_accuracy": "off",
    "checkpoint_every": 0,
}
_EQUIPPED = {"codec": "auto", "sectors": True, "centring": 0.8}
_PUBLISHED = {"codec": "none"}
_PIPELINED = {"acgan.pipeline": True, "acgan.sectors": True}


def _enter(
    label: str, rates: tuple[float, float], evaluate_at: list[int], settings: dict[str, Any]
) -> Method:
    algorithm = label.split()[0].lower()
    named_rates = dict(zip(("g_learning_rate", "d_learning_rate"), rates, strict=True))
    return Method(label, {"algorithm": algorithm, "evaluate_at": evaluate_at, **named_rates, **settings})


# Rates, periods and codecs are the best of short trials with other seeds. Since the sites' digits differ,
# gossip only harmed AC-GAN, and swaps MD-GAN. FL-GAN is evaluated right after its averages, which alone
# change its hub's generator. An evaluation costs each method over a second, so all have three.
METHODS = (
    _enter("AC-GAN", (0.008, 0.008), [20, 55, 110], _EQUIPPED | _PIPELINED),
    _enter("MD-GAN", (0.025, 0.008), [10, 25, 50], _EQUIPPED | {"mdgan.period": 0}),
    _enter("FL-GAN", (0.02, 0.008), [48, 144, 300], _EQUIPPED | {"flgan.period": 12, "codec": "eden:bits=1"}),
    _enter("MD-GAN as published", (0.025, 0.008), [6, 12, 18], _PUBLISHED | {"mdgan.period": 0}),
    _enter("FL-GAN as published", (0.005, 0.005), [40, 80, 120], _PUBLISHED | {"flgan.period": 40}),
)
