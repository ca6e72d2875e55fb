"""`dance compare`: several methods over several seeds under one budget, and their report.

A *method* is an algorithm with its own settings and a label. Runs with the same label are the seeds of one
method. The *race* is the comparison that runs without ``--methods``.

    command, methods, race    the command, and the runs that it needs
    running                   their execution
    folder, curves, report    what is read from a run, and what the files show
"""
