"""The output of a run: checkpoints, metrics, pictures, progress.

folder, report, rows            the evaluation of a run, its files, and the lines of metrics.jsonl
checkpoint, finished            checkpoints, and the generator in those of node 0
trained, collapse               its loading and export, and the best one
progress, following, commands   the line of an evaluation, live evaluations, and recommended commands
migration                       the checkpoints of earlier releases
judging                         `evaluate`, which scores by DINOv2
"""
