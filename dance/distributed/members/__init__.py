"""Members of a run that survives the loss of some: who is alive, and a process group of those who are there.

members      `Members`: all that others use
beats        heartbeats in the store, written and read by a thread
arrivals     data that comes from a node whose heartbeats are late
watch        idle connections that show at once when a process ends
generation   who takes part, decided by one compare_set in the store
groups       process groups that are made and ended while a run goes on
connection   connections of their own to the store
interface    the network interface on which groups listen, and keepalive
quiet        no C++ stacks for calls of a store that is gone
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.members.members import Group, Members
    from dance.distributed.members.outliers import OutlierError, outliers, size_of

__all__ = ["Group", "Members", "OutlierError", "outliers", "size_of"]
