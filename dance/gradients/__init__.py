"""The compressed mean of gradients: all that it keeps between steps, and what scripts do to that.

Nothing here is public. A *trigger* says when gradients are ready, and carries them to the other ranks: a
bucket of DDP, a reduction of FSDP2, the end of a backward pass in a run with members, or a GAN's first
reading of a gradient. Its package subclasses `GradientMean`.

A *suspect* is a gradient that seems masked at one rank. It counts as masked if all ranks suspect it.

    mean         `GradientMean`: residuals, skipped steps, loss scales, masks, rollbacks and the snapshot
    group_mean   `GroupMean` adds what DDP and FSDP2 share: a process group, statistics and timing
    vote         the agreement of such a group on masked gradients
    scalers      finds a script's GradScaler, and reads the loss scale
    migration    the snapshots of earlier releases
"""
