"""The generator's passes at the G-Node, for all sites at once.

`forward` runs the generator, and `backward` backpropagates the weighted mean of the feedback.

    graphs, versions   the kept passes, and the weights that they saw
    joining, mapping   calls that run together
    private_rng        what keeps a site's validation from affecting the script of rank 0
"""
