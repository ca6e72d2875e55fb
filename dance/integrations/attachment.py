"""`Attachment`: what `attach` returns. The adapters use its subclass `Run`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dance.base.patching import PatchSet
from dance.integrations.migration import convert_attachment
from dance.integrations.options import check_options
from dance.integrations.report import collect_figures
from dance.local_sgd import LocalSGD

_SUMMED_FIGURES = ("bytes_sent", "ddp_bytes", "wait_s", "wait_share")


class Attachment:
    """The compression state of one trainer, as returned by `dance.integrations.attach`.

    Attributes:
        states: For each model that is trained, its `dance.local_sgd.LocalSGD`, `dance.ddp.CompressionState`
            or `dance.fsdp.Compression`; empty until the trainer has prepared its models, and in a single
            process.
        patches: What the adapter has changed in the trainer; `close` undoes it.
    """

    def __init__(self, codec: Any, every: Any, options: Mapping[str, Any]) -> None:
        self.is_local = every is not None
        self.states: list[Any] = []
        self.patches = PatchSet()
        self._options = check_options(codec, every, options)
        self._setup_nbytes = 0  # what the adapter has sent outside of the states

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        vars(self).update(convert_attachment(state))

    @property
    def _local_sgds(self) -> list[LocalSGD]:
        """The `states` under local SGD; empty with compressed gradients."""
        return self.states if self.is_local else []

    @property
    def bytes_sent(self) -> int:
        """Bytes of models and gradients that this rank has sent, the initial broadcast included."""
        return int(self.stats().get("bytes_sent", 0))

    @property
    def done(self) -> bool:
        """Whether local SGD has reached its ``deadline`` or its ``steps``; the same at all ranks."""
        return any(local.done for local in self._local_sgds)

    @property
    def is_late(self) -> bool:
        """Whether the latest optimizer step was one of the ``extra_steps``, which a loop must not count."""
        return any(local.is_late for local in self._local_sgds)

    def stats(self) -> dict[str, Any]:
        """Returns the figures of this rank that the trainer logs; empty without `states`. It sends nothing.

        They are ``bytes_sent``, ``ddp_bytes`` and ``codec``, and under local SGD those of
        `dance.local_sgd.LocalSGD.stats` that are known. With ``report``, ``compute_s``, ``wait_s``,
        ``speedup`` and ``progress`` are as in `dance.ddp.CompressionState.stats`. Bytes and ``wait_s`` are
        sums over all models, and the others describe the first.
        """
        if not self.states:
            return {}
        totals = collect_figures(self.states[0])
        for state in self.states[1:]:
            figures = collect_figures(state)
            for name in _SUMMED_FIGURES:
                if name in totals:
                    totals[name] += figures[name]
        totals["bytes_sent"] += self._setup_nbytes
        return totals

    def sync(self) -> None:
        """Under local SGD, averages the ranks' models if they differ; all ranks call it.

        Weights that the program has swapped in, such as a moving average, are averaged uncompressed.
        """
        for local in self._local_sgds:
            if not local.in_sync:
                local.sync()

    def close(self) -> None:
        """Gives the trainer its own methods and callbacks back, and closes the `states`; all ranks call it.

        It averages nothing, so under local SGD call `sync` first, unless the trainer has ended its training.
        With ``members`` this node leaves the run. `stats` still works, and a second call does nothing.
        Models and loaders stay as they were prepared, so neither their Accelerator nor a model in DDP can be
        attached again.
        """
        self.patches.undo()
