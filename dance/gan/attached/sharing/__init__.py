"""How the discriminators of the D-Nodes combine what they learn.

`gossip` is CHOCO gossip on a ring. `mean` is a compressed mean through the G-Node, with which Adam's state
(`second_moments`) and the statistics of BatchNorm (`site_norms`) travel. `shared_discriminator` holds both.
`donation` gives a discriminator to a site that starts or returns, `frozen_weights` keeps gossip from moving
what is frozen, and `blended_norms` lets the last BatchNorm see where a batch lies.
"""
