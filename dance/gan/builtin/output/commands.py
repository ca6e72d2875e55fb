"""The commands that messages recommend for a run, in the form that works for how it was started.

Data or networks that were passed as Python objects (`is_process_local`) cannot be named on a command line, so
their runs get a Python call.
"""

from __future__ import annotations

import os
from pathlib import Path

from dance.base.site_names import is_invited
from dance.base.write_text import quote_for_shell
from dance.data.sets.sources import list_dataset_names
from dance.gan.builtin.config import HUB, RunConfig, under_torchrun
from dance.gan.builtin.models.custom import is_process_local

RUN = "DANCE_RUN"  # the environment variable in which a launcher gives the run's name


def resume_command(config: RunConfig) -> str:
    """Returns how to resume a run, to follow "resume with"."""
    flag = f"--resume {quote_for_shell(config.folder)}"
    if is_invited():  # Only the hub names the folder.
        return f"the same command and `{flag}`" if os.environ["RANK"] == str(HUB) else "the same command"
    if under_torchrun() and not config.simulate and RUN not in os.environ:
        return f"every machine's command and `{flag}`"
    has_own_data = config.data not in list_dataset_names() and not Path(config.data).exists()
    if has_own_data or is_process_local(config.generator) or is_process_local(config.discriminator):
        return f"the same call of `run`, RunConfig(resume={str(config.folder)!r})"
    return f"`dance train {flag}`"


def sample_command(folder: Path, config: RunConfig) -> str:
    """Returns how to sample from the generator in a folder."""
    if is_process_local(config.generator):
        return f"`dance.gan.load_generator({str(folder)!r}, models=...)`"
    return f"`dance sample {quote_for_shell(folder)}`"
