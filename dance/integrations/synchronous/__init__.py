"""Trainers with ``members`` and without ``every``: adapters of the run in `dance.synchronous`.

Each node's trainer is a single process, which evaluates and saves by itself.

    attachment      `SynchronousAttachment`, which the user gets
    transformers    the adapter for a Trainer
    accelerate      the adapter for an Accelerator
    ranks           which calls of an Accelerator reach the other ranks
    agreements      the steps and the best model of a Trainer
    node            the run, its data and its file in checkpoints, for both adapters
    elastic_node    divides one dataset among unequal machines, for `dance.attach`
    scheduled_node  divides streams and several datasets, for `dance.integrations.attach`, with the next two
    schedule        which node trains on which batches
    readers         read the batches at given positions from a loader
    checkpoints     a node's folder, and its file in a checkpoint

Terms:

- A *batch position* counts the batches of a loader over all epochs.
- A *data slot* is the batches of one node in one step. It is named by the position of the first.
- Nodes have the same *data source* if they read the same batches at the same positions. They divide it.
"""
