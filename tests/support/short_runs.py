"""The settings of a short run for every algorithm and layout of `dance train`."""

from __future__ import annotations

from dataclasses import replace

from dance.gan import AcganConfig, ExpertsConfig, FlganConfig, GossipganConfig, RunConfig

_BASE = RunConfig(
    rounds=12,
    d_nodes=3,
    partition="classes:4",
    links="10mbit,5ms; 0: 50mbit",
    compute="20ms,jitter=0.1",
    simulate=True,
    evaluate_every=0,
    evaluate_images=64,
    checkpoint_every=6,
    g_widths=(16,),
    d_widths=(16,),
    latent=8,
)
_MODEL, _DATA = replace(_BASE, layout="model-parallel"), replace(_BASE, layout="data-parallel")
_OFTEN = AcganConfig(sync_period=2, switch_after=4, switch_above=-1.0)

RUNS = {
    "adaptive, switches": replace(_BASE, layout="adaptive", acgan=_OFTEN),
    "hub": replace(_MODEL, conditional=True, acgan=AcganConfig(period=2)),
    "hub, two generators": replace(_MODEL, g_nodes=2, acgan=AcganConfig(feedback_weights="f2u")),
    "ring": replace(_MODEL, topology="ring"),
    "models exchanged": replace(_DATA, acgan=AcganConfig(sync_period=3)),
    "md-gan": replace(_BASE, algorithm="md-gan", batch_size=100, codecs={"image": "int8", "model": "none"}),
    "fl-gan": replace(
        _BASE, algorithm="fl-gan", batch_size=100, codec="none", flgan=FlganConfig(weights="fegan")
    ),
    "gossip-gan": replace(
        _BASE,
        algorithm="gossip-gan",
        gossipgan=GossipganConfig(period=3),
        codecs={"model": "none"},
    ),
    "experts": replace(_BASE, algorithm="experts", experts=ExpertsConfig(plan="kinds", distil=2)),
    "standalone": replace(_BASE, algorithm="standalone"),
}
