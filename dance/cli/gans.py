"""The commands of the built-in GANs: `dance train` and `dance compare`.

Modules that need torch are imported after parsing, so that `--help` is fast.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from dance.base import slurm
from dance.base.launch import EXIT_INTERRUPTED
from dance.cli.parsing import build_config, read_flags
from dance.gan.builtin.config import RunConfig, under_torchrun
from dance.gan.builtin.config.named_settings import apply_settings, flatten_settings, read_config_file


@dataclass(frozen=True, kw_only=True)
class TrainConfig:
    config: str | None = None
    """Read settings from a TOML file, or from the config.json of a run to repeat it. Flags take
    precedence."""
    invitation: str | None = None
    """File from `dance invite`: train across sites through the hub's one open port. The hub gives the
    settings; a site gives --data (docs/sites.md)."""
    run: RunConfig = field(default_factory=RunConfig)

    help_groups: ClassVar = {"most used": ("invitation",), "output": ("config",)}


def train(arguments: list[str]) -> int:
    description = """Train a generator on nodes that keep their images and send compressed messages. Each
node is a process: on this machine, at a site (--invitation) or under torchrun or srun; --simulate runs all in
one process. The --out folder receives samples (latest.png at every evaluation),
metrics, checkpoints and the generator. Ctrl-C saves the run. Prefer it to `dance fit` for the least
traffic, for private or offline runs, and for baselines.

examples:
  dance train --rounds 2000 --d-nodes 4 --out runs/first
  dance train --resume runs/first --rounds 4000
  dance train --data fashion-mnist --partition classes:2 --d-nodes 8 --simulate
  dance train --data photos --image-size 64 --d-nodes 4
  dance train --config runs/first/config.json --seed 1 --out runs/second
  dance train --invitation clinic-a.invitation --data photos
  torchrun --nproc-per-node 5 -m dance train --d-nodes 4 --out runs/first"""
    flags = flatten_settings(read_flags(TrainConfig, "dance train", description, arguments))
    file = flags.pop("config", None)
    invitation = flags.pop("invitation", None)
    settings = ({} if file is None else read_config_file(Path(file).expanduser())) | flags
    config = apply_settings(RunConfig(), settings)
    if invitation is None:
        return _run_training(config, settings.keys())
    return _train_invited(Path(invitation), config, settings.keys())


def _run_training(config: RunConfig, explicit_settings: Collection[str]) -> int:
    """Trains on this machine or under torchrun, prints the results, and returns the exit code."""
    from dance.base.transcript import mute
    from dance.cli.run_summary import print_interruption, print_summary
    from dance.gan.builtin.run import run

    if not config.simulate:
        slurm.export_unless_sweep()
    result = run(config, named=explicit_settings, choose=True)
    mute()  # If the terminal was closed meanwhile, further output is discarded.
    if result.summary:  # Under torchrun only node 0 has it.
        print_summary(result.summary, result.folder, result.interrupted)
    elif result.interrupted and os.environ.get("LOCAL_RANK", "0") == "0":  # once per machine
        print_interruption(result.rounds, result.folder)
    return EXIT_INTERRUPTED if result.interrupted else 0


def _train_invited(file: Path, config: RunConfig, explicit_settings: Collection[str]) -> int:
    """Connects the hub or site whose invitation is `file`, and trains there; returns the exit code."""
    if under_torchrun():
        raise ValueError("--invitation starts its own processes; run it without torchrun")
    from dance.gan.builtin.launch.invited import TrainParty
    from dance.sites import running

    running.before_torch()
    party = TrainParty(file, config, explicit_settings, _train_invited_node)
    return EXIT_INTERRUPTED if party.take_part(config.timeout) else 0


def _train_invited_node(config: RunConfig, explicit_settings: Collection[str]) -> None:
    if _run_training(config, explicit_settings) == EXIT_INTERRUPTED:
        raise KeyboardInterrupt


def compare(arguments: list[str]) -> int:
    from dance.gan.builtin.compare import command

    flags = read_flags(command.CompareConfig, "dance compare", command.DESCRIPTION, arguments)
    was_interrupted = command.compare(build_config(command.CompareConfig, flags), arguments, set(flags))
    return EXIT_INTERRUPTED if was_interrupted else 0
