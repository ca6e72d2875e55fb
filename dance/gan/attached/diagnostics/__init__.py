"""Warnings and refusals for scripts that would go wrong in silence.

Nothing here changes a result.

    habits, stalls            loops that would train one site alone, draw the same noise, or never end
    data_guard, resemblance   real data among the generator's inputs
"""
