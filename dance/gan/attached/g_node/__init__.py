"""The G-Node: rank 0, which runs the generator for the D-Nodes.

`node` waits for the same request of all sites, or with ``extra_steps`` for those that `turns` names.
`forward` runs the generator, in one pass if it can, and keeps its graph. `backward` backpropagates the
weighted mean of the feedback.

    generator, graphs, versions            the generator, its kept passes, and the weights that they saw
    joint_requests, joining, grad_hooks    requests that run together, and hooks that get the mean gradient
    forward_guards, private_rng            what keeps one site's call from affecting others
    side_outputs                           results of a pass that never reach a site
    epoch_planner, paces, standby          epochs, slow sites, and answers while the script is elsewhere
"""
