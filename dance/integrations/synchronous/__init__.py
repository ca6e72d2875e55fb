"""Trainers with ``members`` and without ``every``: adapters of the run in `dance.synchronous`.

Each node evaluates and saves by itself. Its trainer has the ranks of DDP after ``Members.per_machine()``, and
is a single process after ``Members.from_env()``.

    attachment      `SynchronousAttachment`, which the user gets
    transformers    the adapter for a Trainer
    accelerate      the adapter for an Accelerator
    ranks           which calls of an Accelerator reach the other ranks
    agreements      the steps and the best model of a Trainer
    node            the run, its data and its file in checkpoints, for both adapters
    reading         a node's reader, and which nodes have the same data
    checkpoints     a node's folder, and its file in a checkpoint
"""
