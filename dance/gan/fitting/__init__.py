"""`dance fit`: a program on the public `gan.attach`, with the networks of `dance.gan.styled`.

Rank 0 is the hub, and rank n + 1 has the folder of site n. **Begin with `training`.**

    config               the flags
    launching, invited   check the folders, and start the ranks on one machine or under an invitation
    rank                 one process: it meets the others, and trains
    training             the loop
    progress, report     what the hub prints and writes
    status, logs         the line of progress, and the log
"""
