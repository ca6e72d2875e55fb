"""Measures how long the steps of a rank compute and wait, and tells whether the other machines pay.

Nothing here is public. A *stall* is time in which a backward pass compresses, or waits for other ranks.
``clock.py`` measures, and ``report.py`` puts the result into words.
"""
