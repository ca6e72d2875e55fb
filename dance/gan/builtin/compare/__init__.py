"""`dance compare`: several methods over several seeds under one budget, and their report.

A *method* is an algorithm with its own settings and a label. Runs with the same label are the seeds of one
method.
"""

from dance.gan.builtin.compare.folder import Finished, read_run
from dance.gan.builtin.compare.plan import Method, PlannedRun, parse_methods
from dance.gan.builtin.compare.running import Ended, execute

__all__ = ["Ended", "Finished", "Method", "PlannedRun", "execute", "parse_methods", "read_run"]
