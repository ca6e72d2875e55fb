"""Your own networks in `dance.gan.run` (docs/train.md)."""

from dance.gan.builtin.models import Models

__all__ = ["Models"]
__path__: list[str] = []  # Old pickles name modules below this one (dance/base/moved.py).
