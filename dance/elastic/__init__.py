"""Checkpoints for any world size, and local SGD that survives lost nodes (docs/elastic.md).

A checkpoint consists of *parts*: objects whose state is saved, such as the model.
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.elastic.checkpoints import Checkpoints
    from dance.elastic.local_sgd import ElasticLocalSGD

__all__ = ["Checkpoints", "ElasticLocalSGD"]
