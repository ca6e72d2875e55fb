"""The division of a model into the parts that are sent one after another with a delay."""

from __future__ import annotations

import math

from dance.local_sgd.vectors import Spans, count_elements, split_spans


def even_parts(spans: Spans, max_parts: int) -> list[Spans]:
    """Divides ``spans`` into at most ``max_parts`` parts of equal size, across and within tensors."""
    return split_spans(spans, math.ceil(count_elements(spans) / max_parts))


def whole_parts(spans: Spans, max_parts: int) -> list[Spans]:
    """Divides ``spans`` into at most ``max_parts`` parts of whole tensors, minimizing the largest part."""
    # Binary search for the smallest limit on the size of a part.
    low = max(stop - start for start, stop in spans.values())
    high = count_elements(spans)
    while low < high:
        middle = (low + high) // 2
        if len(_pack(spans, middle)) <= max_parts:
            high = middle
        else:
            low = middle + 1
    return _pack(spans, low)


def _pack(spans: Spans, max_numel: int) -> list[Spans]:
    """Fills one part after another with whole spans, up to ``max_numel`` elements."""
    parts: list[Spans] = [{}]
    numel = 0
    for name, (start, stop) in spans.items():
        if parts[-1] and numel + stop - start > max_numel:
            parts.append({})
            numel = 0
        parts[-1][name] = (start, stop)
        numel += stop - start
    return parts
