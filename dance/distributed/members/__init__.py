"""Membership of a fault-tolerant run: detects lost nodes, and forms process groups of the live ones.

members        `Members`: the public interface
seat           the current group, and the thread that asks for the next one and connects it
heartbeats     heartbeats in the store, written and read by a thread
arrivals       data received from a node whose heartbeats are late
records        what a process requests, and what its node has trained and saved
mesh           the process groups of a generation
watch          idle connections that show at once when a process ends
generation     the membership, decided by one compare_set in the store
liveness       which processes count as alive
quorum         the rule: whether nodes continue the run, restart it, or have missed its end
proposal       whom the next generation waits for, and whom it leaves out
connection     separate connections to the store
interface      the network interface on which groups listen
spares         stores that replace a lost one
host           runs the store in a process that outlives any member
machine        the ranks that form one node
world          the default process group of a run whose nodes are machines
operations     its collectives, and their results when ranks are absent
objects        lets any rank stand in for the source of a broadcast of objects
checkpointing  the ranks that torch.distributed.checkpoint sees
board          exchanges their data through the store
presence       which ranks may still make a call
pulse          shows that a rank runs, even while it holds the GIL
siblings       what the ranks of one machine know of each other without the store
progress       how far a rank has come in its script
outliers       finds nodes whose updates are not finite, or far larger than the others'
migration      the records of earlier releases

Terms:

- A *generation* lists the processes that train together.
- Nodes *regroup* by deciding on the next generation, and forming its process groups.
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.distributed.groups.lifetime import interrupt as interrupt
    from dance.distributed.groups.store_logging import without_store_logging as without_store_logging
    from dance.distributed.members.connection import Meeting as Meeting
    from dance.distributed.members.connection import Notes as Notes
    from dance.distributed.members.connection import listens as listens
    from dance.distributed.members.interface import agree_on_interface as agree_on_interface
    from dance.distributed.members.machine import Machine as Machine
    from dance.distributed.members.members import Members
    from dance.distributed.members.operations import Operations as Operations
    from dance.distributed.members.outliers import OutlierError
    from dance.distributed.members.outliers import outliers as outliers
    from dance.distributed.members.outliers import size_of as size_of
    from dance.distributed.members.seat import DroppedError as DroppedError
    from dance.distributed.members.seat import Group
    from dance.distributed.members.spares import SpareStores as SpareStores
    from dance.distributed.members.world import World as World
    from dance.distributed.members.world import find_world as find_world

__all__ = ["Group", "Members", "OutlierError"]
