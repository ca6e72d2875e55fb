"""`dance fit`: a program on the public `gan.attach`, with the networks of `dance.gan.styled`.

Rank 0 is the hub, and rank n + 1 has the folder of site n. **Begin with `training`.**

    config                    the flags
    launching                 `fit`; `local` and `invited` start the ranks, after the checks of `preparing`
    folders, preview          the reading of this machine's folders, and the page that shows it
    records                   what a site remembers for a resume
    inheriting                a new run's start from an earlier generator
    rank, meeting             one process, and how it meets the others
    training, site            the loop, and a site's batches
    progress, report          what the hub prints and writes
    history, failures         the stored scores, and whether the run has failed
    outputs                   the generator's files and pictures
    sharing, consents         the copy of the run that each site takes home
    status, logs, terminal    the line of progress, the log, and other lines
"""
