"""How the discriminators of the D-Nodes combine what they learn.

`base` has the interface that a method implements, `gossip` AC-GAN's two kinds of gossip, and `swap` MD-GAN's
swaps. `mean` replaces the gossip of discriminators with BatchNorm under plain noise. With sectors
`blended_norms` lets the last BatchNorm see where a batch lies.
"""
