"""Divides the cases of a parametrised test into main and slow ones."""

import pytest


def slow_except(cases, *main_cases):
    """Returns ``cases`` for `pytest.mark.parametrize`, with all but ``main_cases`` marked as slow."""
    return [case if case in main_cases else pytest.param(case, marks=pytest.mark.slow) for case in cases]


def mark_released(cases, chosen_case):
    """Returns the slow ``cases`` of a feature of the manual, of which CI runs ``chosen_case``."""
    return [pytest.param(case, marks=pytest.mark.released) if case == chosen_case else case for case in cases]
