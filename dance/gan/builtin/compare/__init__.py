"""`dance compare`: several methods over several seeds under one budget, and their report.

A *method* is an algorithm with its own settings and a label. Runs with the same label are the seeds of one
method.

    command, plan                      the command, and the runs that it needs
    running, references                their execution, and the measurements afterwards
    folder, contents, tables, curves   what is read from a run, and what the reports show
    report                             the files of a comparison
"""
