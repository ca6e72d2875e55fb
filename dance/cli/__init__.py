"""The command line, and the measurements behind `dance bench` and `dance calibrate`."""

from dance.cli.commands import COMMANDS, main

__all__ = ["COMMANDS", "main"]
