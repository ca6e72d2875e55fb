"""How the discriminators of the D-Nodes combine what they learn.

`gossip` is CHOCO gossip on a ring. `mean` is a compressed mean through the G-Node, with which Adam's state
(`second_moments`) and the statistics of BatchNorm (`site_norms`) travel. `shared_discriminator` holds both.
"""
