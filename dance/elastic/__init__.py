"""Checkpoints for any world size (docs/elastic.md).

A checkpoint consists of *parts*: objects whose state is saved, such as the model.
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.elastic.checkpoints import Checkpoints

__all__ = ["Checkpoints"]
