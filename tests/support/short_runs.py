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
    "adaptive, switches": replace(_BASE, acgan=_OFTEN),
    "adaptive, switches to gossip": replace(_BASE, acgan=_OFTEN, codecs={"gossip": "sign"}),
    "hub": replace(_MODEL, conditional=True, acgan=AcganConfig(period=2)),
    "hub, auto": replace(_MODEL, codec="auto"),
    "hub, auto in a time": replace(_MODEL, codec="auto", round_ms=50.0),
    "hub, two generators": replace(_MODEL, g_nodes=2, acgan=AcganConfig(feedback_weights="f2u")),
    "ring": replace(_MODEL, topology="ring"),
    "gradient": replace(_MODEL, acgan=AcganConfig(aggregation="gradient")),
    "low-rank": replace(_MODEL, acgan=AcganConfig(aggregation="low-rank")),
    "models exchanged": replace(_DATA, acgan=AcganConfig(sync_period=3)),
    "generators gossip": replace(_DATA, topology="ring", acgan=AcganConfig(sync_period=3, g_sync="choco")),
    "generators averaged": replace(_DATA, acgan=AcganConfig(g_sync="gradient")),
    "generators averaged exactly": replace(_DATA, acgan=AcganConfig(g_sync="exact")),
    "md-gan": replace(_BASE, algorithm="md-gan", batch_size=100, codecs={"image": "int8", "model": "none"}),
    "md-gan, auto": replace(_BASE, algorithm="md-gan", codec="auto"),
    "fl-gan": replace(
        _BASE, algorithm="fl-gan", batch_size=100, codec="none", flgan=FlganConfig(weights="fegan")
    ),
    "fl-gan, differences": replace(
        _BASE, algorithm="fl-gan", batch_size=100, codec="int4", flgan=FlganConfig(deltas=True)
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
