"""Learns from the entries that the sites fill in a round whether their calls match, and acts if not."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace

from dance.batch_norm.layer import SharedLayer
from dance.batch_norm.names import CallName, decode_call
from dance.batch_norm.summary import Key

_MAX_STEPS_APART = 30  # a call that comes or goes takes some rounds to reach all sites
_ALL_SITES = 0.999  # of the largest share, below the rounding of a mean


class Agreement:
    """Watches the calls of ``layers``. ``is_exact`` says that the script expects exact statistics in all."""

    def __init__(self, layers: Sequence[SharedLayer], *, is_exact: bool) -> None:
        self._layers = layers
        self._is_exact = is_exact
        self._apart_since: dict[int, int] = {}  # the step, by layer
        self._warnings: set[str] = set()

    def check(self, shares: Mapping[Key, float], step: int) -> None:
        """Ends a round, in which these ``shares`` of the sites have filled the entries."""
        all_sites = _ALL_SITES * max(shares.values(), default=0.0)
        calls: list[dict[CallName, float]] = [{} for _ in self._layers]
        for key, share in shares.items():
            call = decode_call(key.name)
            if call is not None and share > 0:
                calls[key.layer][call] = share
        for index, layer_calls in enumerate(calls):
            self._check_count(index, layer_calls, step)
            self._check_turns(self._layers[index], layer_calls)
            if self._is_exact and any(share >= all_sites for share in layer_calls.values()):
                self._warn(
                    'under torch.no_grad(), batch_norm="exact" uses offsets, since one site may make such a '
                    "call alone. All sites make one; for exact statistics, use .detach() instead"
                )

    def _check_count(self, index: int, calls: Mapping[CallName, float], step: int) -> None:
        """Makes a layer match its calls by their lines for as long as the sites count them differently."""
        shares = [share for call, share in calls.items() if call.is_main]
        if not shares or min(shares) >= _ALL_SITES * max(shares):
            self._apart_since.pop(index, None)
            self._layers[index].match_by_order()
            return
        self._layers[index].prepare_lines()
        if step - self._apart_since.setdefault(index, step) < _MAX_STEPS_APART:
            return
        self._layers[index].match_by_lines()
        self._warn(
            f"some sites train a network by {len(shares)} calls in a step and others by fewer, so its "
            "BatchNorm matches calls by the text of their lines, and one that no other site has sees only "
            "its own batch; run the same script at all sites, or make the same calls in the same order"
        )

    def _check_turns(self, layer: SharedLayer, calls: Mapping[CallName, float]) -> None:
        """Gives two names to each call whose batches alternate, at this site or at another."""
        for call in calls:
            name = replace(call, is_second=False).encode()
            offset = layer.offsets.get(name)
            if offset is None or call.is_passive or name in layer.order.alternating:
                continue
            if call.is_second or offset.alternates:
                layer.split_call(name)
                self._warn(
                    "one call gives BatchNorm two kinds of batches in turn, such as real and generated ones, "
                    "which have shared their offsets until now; write two calls to keep them apart at once"
                )

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            warnings.warn(f"dance: {text}", stacklevel=1)
