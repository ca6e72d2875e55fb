"""The division of a model into the parts that are sent one after another with a delay."""

from __future__ import annotations

from dance.local_sgd.vectors import Spans, count, cut


def even_parts(spans: Spans, most: int) -> list[Spans]:
    """Divides ``spans`` into at most ``most`` parts of equal size, across and within tensors."""
    return cut(spans, -(-count(spans) // most))


def whole_parts(spans: Spans, most: int) -> list[Spans]:
    """Divides ``spans`` into at most ``most`` parts of whole tensors, minimizing the largest part."""

    def filled(limit: int) -> list[Spans]:
        parts: list[Spans] = [{}]
        total = 0
        for name, (start, stop) in spans.items():
            if parts[-1] and total + stop - start > limit:
                parts.append({})
                total = 0
            parts[-1][name] = start, stop
            total += stop - start
        return parts

    low, high = max(stop - start for start, stop in spans.values()), count(spans)
    while low < high:
        middle = (low + high) // 2
        low, high = (low, middle) if len(filled(middle)) <= most else (middle + 1, high)
    return filled(low)
