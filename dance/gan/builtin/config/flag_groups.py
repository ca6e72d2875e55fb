"""The order in which `dance train --help` shows the fields of `RunConfig`."""

# The headings, by the first field under each. The flags that most runs need come before them, and those for
# experiments after them.
HEADINGS = {
    "data": "data",
    "epsilon": "privacy",
    "model": "networks",
    "seed": "optimisation",
    "codec": "messages",
    "simulate": "simulation",
    "out": "output",
    "layout": "ac-gan",
    "mdgan": "md-gan",
    "flgan": "fl-gan",
    "gossipgan": "gossip-gan",
    "experts": "experts",
}
MOST_USED = (
    "algorithm",
    "d_nodes",
    "rounds",
    "data",
    "partition",
    "image_size",
    "model",
    "codec",
    "simulate",
    "out",
)
EXPERIMENTAL = (
    "g_nodes",
    "acgan.feedback_weights",
    "acgan.weight_sharpness",
)
