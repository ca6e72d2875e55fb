"""The data parallel layout: every site trains a whole GAN, and local SGD averages them.

`worker` decides when to average, `averager` runs that round, and `local_training` corrects the steps between.

    round_tensors, weight_parts, frozen_spans   what a round averages, and what it leaves frozen
    untrained, summary_table                    parameters without an optimizer, and BatchNorm's summary
    background_round, round_threads             the rounds of ``extra_steps``, which run in threads
    drift, conditions                           what keeps the sites together, and whether they have labels
    migration                                   the snapshots of earlier releases

Under `synchronous` the sites average their gradients instead. It checks the script with `comparisons` and
`unseen_steps`, and `copied_objects` gives the schedulers to a site that joins.
"""
