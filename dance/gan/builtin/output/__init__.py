"""The output of a run: its generator, metrics, pictures and progress. Begin with `reports`.

reports, rows, usage            what a run reports at node 0, each node's part in that, and its counters
folder, report, curves          the evaluation of a run, its files, and their charts
collapse                        the best generator, and one that has collapsed
checkpoint, finished, trained   the files of a round, the generator in those of node 0, its loading and export
progress, following, commands   the line of an evaluation, live evaluations, and recommended commands
migration                       the metadata of earlier releases
"""
