"""The output of a run: its generator, metrics, pictures and progress. Begin with `reports`.

reports, rows, usage            what a run reports at node 0, each node's part in that, and its counters
folder, collapse                the evaluation of a generator, and whether it is the best or has collapsed
files, pictures, report         the files of a run, its samples, and what people read of it
checkpoint, finished, trained   the file of a round, the generator in it, and its loading and export
following, commands             live evaluations, and recommended commands
migration                       the checkpoints and the folders of earlier releases
"""
