"""Checkpoints for any world size (docs/other_models.md).

A checkpoint consists of *parts*: objects whose state is saved, such as the model.

    checkpoints           saving and resuming
    files, shards, gaps   the files, sharded tensors, and missing ranks
    migration             the manifests of earlier releases
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.elastic.checkpoints import Checkpoints

__all__ = ["Checkpoints"]
