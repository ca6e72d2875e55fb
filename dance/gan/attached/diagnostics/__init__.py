"""Progress lines, and warnings and refusals for scripts that would go wrong in silence.

Nothing here changes a result.

    report, advice            the log of rank 0; lines that several roles share, and equal seeds
    habits, stalls            loops that would train one site alone, or never end
    data_guard, resemblance   real data among the generator's inputs
"""
