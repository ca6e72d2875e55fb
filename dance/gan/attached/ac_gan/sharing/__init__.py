"""How the discriminators of the D-Nodes combine what they learn.

`base` has the interface that a method implements, `gossip` AC-GAN's two kinds of gossip, and `swap` MD-GAN's
swaps. `blended_norms` lets the last BatchNorm see where a batch lies.
"""
