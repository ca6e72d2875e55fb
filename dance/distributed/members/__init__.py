"""Membership of a fault-tolerant run: detects lost nodes, and forms process groups of the live ones.

members      `Members`: the public interface
beats        heartbeats in the store, written and read by a thread
arrivals     data received from a node whose heartbeats are late
watch        idle connections that show at once when a process ends
generation   the membership, decided by one compare_set in the store
groups       process groups that are created and destroyed during a run
connection   separate connections to the store
interface    the network interface on which groups listen, and keepalive
quiet        suppresses C++ stack traces of calls to a lost store
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.members.members import Group, Members
    from dance.distributed.members.outliers import OutlierError, outliers, size_of

__all__ = ["Group", "Members", "OutlierError", "outliers", "size_of"]
