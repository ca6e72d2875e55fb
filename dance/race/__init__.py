"""`dance race`: a simulator in which communication strategies train one model over one modelled link.

The strategies are simplified reimplementations, "dance" included: `LocalSGD` and the DDP hook are not used.

    running, workers, link, tasks   the loop, the workers, their network, and what they train
    strategy, strategies, sweep     the base class, the built-in strategies, and their tuning
    outcome                         the table and the curves
"""

from dance.errors import needed_by

with needed_by(__name__):
    from dance.race.link import Link, Message
    from dance.race.running import Network, Point, train
    from dance.race.strategy import Strategy
    from dance.race.tasks import TASKS, Task
    from dance.race.workers import Workers

__all__ = ["TASKS", "Link", "Message", "Network", "Point", "Strategy", "Task", "Workers", "train"]
