"""The G-Node: rank 0, which runs the generator for the D-Nodes.

`node` waits for the same request of all sites, or with ``extra_steps`` for those that `turns` names.
`forward` runs the generator, in one pass if it can, and keeps its graph. `backward` backpropagates the
weighted mean of the feedback.
"""
