"""Progress lines, and warnings and refusals for scripts that would go wrong in silence.

Nothing here changes a result. `report` writes the log of rank 0, and `watch` follows the script's loop.

    habits, stalls, unseen_steps            mistakes of scripts
    data_guard, resemblance                 real data among the generator's inputs
    advice, skew_meter                      equal seeds, and the skew
    comparisons, comparison_probe           discriminators that compare the samples of a batch
    sample_moments                          whether the sites' samples differ
    module_hooks, isolation                 watching and running the script's code without changing it
"""
