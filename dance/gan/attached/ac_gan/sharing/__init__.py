"""How the discriminators of the D-Nodes combine what they learn.

`base` has the interface that a method implements, and `gossip` AC-GAN's two kinds of gossip.
`blended_norms` lets the last BatchNorm see where a batch lies.
"""
