"""A simulator in which communication strategies train one model over one modelled link.

The strategies are simplified reimplementations, "dance" included: `LocalSGD` and the DDP hook are not used.

    running, workers, link, tasks   the loop, the workers, their network, and what they train
    strategy, strategies, sweep     the base class, the built-in strategies, and their tuning
    outcome, __main__               the table and the curves, and the command
"""

from benchmarks.race.link import Link, Message
from benchmarks.race.running import Network, Point, train
from benchmarks.race.strategy import Strategy
from benchmarks.race.tasks import TASKS
from benchmarks.race.workers import Workers

__all__ = ["TASKS", "Link", "Message", "Network", "Point", "Strategy", "Workers", "train"]
