"""The bytes of each message, by formula, as counted, and as benchmarks/results/messages.md has them."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from benchmarks.generators import messages

pytestmark = pytest.mark.slow


@pytest.mark.usefixtures("one_thread")
@pytest.mark.exhaustive
def test_documented_formulas_are_what_is_sent() -> None:
    """Twenty rounds of each algorithm; `page` itself compares its formulas with what is counted."""
    assert messages.PAGE.read_text(encoding="utf-8") == messages.page()
