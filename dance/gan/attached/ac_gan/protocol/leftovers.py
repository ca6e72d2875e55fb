"""`KnownFeedback` keeps an accumulating site from sending the same feedback again and again.

Once its loader has ended, each batch may be the epoch's last, and is followed by a `Leftover`.
"""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from dance.gan.attached.ac_gan.protocol.requests import Gradients, Leftover, Update


class KnownFeedback:
    """The backward passes of a site's last leftover. The site forgets them at each `Hello`."""

    def __init__(self) -> None:
        self._passes: list[list[Tensor]] = []

    def strip(self, update: Update) -> Update:
        """At the site: empties the passes that the G-Node has."""
        if not isinstance(update, Gradients):
            return update
        feedback = list(update.feedback)
        for index, (grads, known) in enumerate(zip(feedback, self._passes, strict=False)):
            if list(map(id, grads)) == list(map(id, known)):
                feedback[index] = []
        self._passes = update.feedback if isinstance(update, Leftover) else []
        return replace(update, feedback=feedback)

    def restore(self, update: Update) -> Update:
        """At the G-Node: fills them again."""
        if not isinstance(update, Gradients):
            return update
        known = dict(enumerate(self._passes))
        feedback = [grads or known.get(index, []) for index, grads in enumerate(update.feedback)]
        self._passes = feedback if isinstance(update, Leftover) else []
        return replace(update, feedback=feedback)
