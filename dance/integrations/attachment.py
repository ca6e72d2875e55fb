"""`Attachment`: what `attach` returns. The adapters use its subclass `Run`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.integrations.options import checked
from dance.integrations.report import figures_of


class Attachment:
    """The compression state of one trainer, as returned by `dance.integrations.attach`.

    Attributes:
        states: For each model that is trained, its `dance.local_sgd.LocalSGD`, `dance.ddp.CompressionState`
            or `dance.fsdp.Compression`; empty until the trainer has prepared its models, and in a single
            process.
    """

    def __init__(self, codec: Any, every: Any, options: Mapping[str, Any]) -> None:
        self.is_local = every is not None
        self.states: list[Any] = []
        self._options = checked(codec, every, options)
        self._broadcast_nbytes = 0  # of the initial broadcast, unless the states count it
        self._moved: set[Any] = set()  # states whose models have changed without a step of theirs
        self._syncs = 0

    @property
    def bytes_sent(self) -> int:
        """Bytes of models and gradients that this rank has sent, the initial broadcast included."""
        return int(self.stats().get("bytes_sent", 0))

    @property
    def done(self) -> bool:
        """Whether local SGD has reached its ``deadline`` or its ``steps``; the same at all ranks."""
        return self.is_local and any(each.done for each in self.states)

    @property
    def is_late(self) -> bool:
        """Whether the latest optimizer step was one of the ``extra_steps``, which a loop must not count."""
        return self.is_local and any(state.is_late for state in self.states)

    def stats(self) -> dict[str, Any]:
        """Returns the figures of this rank that the trainer logs; empty without `states`. It sends nothing.

        They are ``bytes_sent``, ``ddp_bytes`` and ``codec``, and under local SGD those of
        `dance.local_sgd.LocalSGD.stats` that are known. Bytes and seconds are sums over all models, and the
        others describe the first.
        """
        models = [figures_of(each) for each in self.states]
        if not models:
            return {}
        sums = {name: sum(each[name] for each in models) for name in models[0].keys() & _ADDED}
        sums["bytes_sent"] += self._broadcast_nbytes
        return models[0] | sums

    def sync(self) -> None:
        """Under local SGD, averages the ranks' models if they differ; all ranks call it."""
        for each in self._apart():
            self._moved.discard(each)
            self._syncs += 1
            each.sync()

    def _apart(self) -> list[Any]:
        return [each for each in self.states if self.is_local and (each in self._moved or not each.in_sync)]


_ADDED = {"bytes_sent", "ddp_bytes", "wait_s", "wait_share"}
