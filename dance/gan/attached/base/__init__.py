"""The settings of a run, and views of the script's networks, loaders and random generators.

`rules` says what a run does, and `role` is the interface between the loop over batches and a method.
`codecs` chooses the codec of each kind of tensor. Nothing here communicates.

    arguments, codec_choice            the checks of `attach`, and the finest codec within a time budget
    model_set, weights, wrappers       the script's networks and optimizers, and their state
    constant_buffers, foreign_memory   buffers that tell nothing of images, and read-only memory
    forward_stub, modes                a replaced ``forward``, and the settings of its calls
    loaders, sampler, rng              a rank's batches, their samples, and the random generators
    generator_turn, graphs             the state in which a script trains its generator, and ``topology``
    sector_marks, stats                the sectors of a resumed script, and a rank's counters
    migration                          the wrappers' states of earlier releases
"""
