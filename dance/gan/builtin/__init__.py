"""`dance train` and `dance.gan.run`: a program on the public `gan.attach`, with built-in networks.

**Begin with `training`**, the loop at one rank.

    run, launch                  the settings and the data of a run, and its processes
    training, simulate           the loop on `attach`, and the same for all nodes in one process
    recipes, adaptive, hub       the variants as arguments of `attach`, their switch, and the hub's modules
    step, d_node, painting       one round of a GAN
    optimizers                   its optimizers, and the moving average
    session, pauses              what a process knows of its run, and its reports between two epochs
    meeting, stopping            how the processes agree on the run, and stop it together
    output, compare              the run's folder and its generator, and comparisons of runs
    config, process              the settings, and a process's device and terminal
    models, data                 networks, and the nodes' images
    migration                    the checkpoints of earlier releases

G is a generator and D a discriminator. ``theta`` is the flat vector of a network's weights, and ``w`` that of
a generator.

Terms:

- An *explicit* setting is one that the user has named, or that differs from its default. Nested settings have
  dotted names, such as "acgan.period".
- A *custom* network is one that the user has written.
- Each evaluation adds a *line* to metrics.jsonl.
- A *session* is one launch of a run, in one process.
- An *offline* run exchanges files instead of messages.
"""
