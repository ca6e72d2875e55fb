"""Which ranks take part in a run.

They first agree where the run resumes (`start`, which also has the `RankSetup` of each). If a site is lost or
returns, `recovery` forms a new group, and `groups.Cluster` repeats the interrupted work. `attendance` records
who took part in which steps. `donation` copies networks to the ranks that lack them.
`private_world` is the default process group of a script that has formed none.
"""
