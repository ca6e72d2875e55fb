"""The settings of a run, and views of the script's networks and loaders.

`rules` says what a run does, and `role` is the interface between the loop over batches and a method.
`codecs` has the safe codecs of each kind of tensor. Nothing here communicates.

    arguments, graphs                the checks of `attach`, and ``topology``
    model_set, weights               the script's networks and optimizers, and their state
    forward_stub, modes              a replaced ``forward``, and the settings of its calls
    loaders, sampler                 a rank's batches, and their samples
    constant_buffers, sector_marks   buffers that tell nothing of images, and a resumed script's sectors
"""
