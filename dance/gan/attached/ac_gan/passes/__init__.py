"""The generator's passes at the G-Node, for all sites at once.

`served` executes their requests. `forward` runs the generator, in one pass if it can, and keeps its graph.
`backward` backpropagates the weighted mean of the feedback.

    graphs, versions              the kept passes, and the weights that they saw
    joining, grad_hooks           calls that run together, and hooks that get the mean gradient
    forward_guards, private_rng   what keeps one site's call from affecting others
    side_outputs                  results of a pass that never reach a site
"""
