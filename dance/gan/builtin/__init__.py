"""`dance train` and `dance.gan.run`: complete programs that train the built-in networks and algorithms.

    config              the settings, and a record for each algorithm and model
    models, data        networks, and the nodes' images
    steps               the training steps of one generator and one discriminator
    output, compare     the run's folder, its generator, and comparisons of runs
    session             meeting, saving, evaluating, stopping and resuming
    algorithms, runner  the adversarial algorithms, and their round loop; nothing else needs these two
    launch              `run`: it starts `runner`, or a method of `dance.gan.one_shot`

G is a generator and D a discriminator. ``theta`` is the flat vector of a network's weights, and ``w`` that of
a generator.

Terms:

- *Worker* is another word for a D-Node, used in MD-GAN and where each one trains a whole GAN.
- An *explicit* setting is one that the user has named, or that differs from its default. Nested settings have
  dotted names, such as "acgan.period".
- A *custom* network is one that the user has written.
- *Block Adam* is an Adam with one second moment per tensor, which nodes can share cheaply.
- Each evaluation adds a *line* to metrics.jsonl.
- A *session* is one launch of a run. All of its processes share its id.
- An *offline* run exchanges files instead of messages.
"""
