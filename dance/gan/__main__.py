"""One of the processes that `dance.gan.run` starts: `python -m dance.gan SETTINGS DATA`."""

from __future__ import annotations

import sys
from importlib import import_module

from dance.base.write_text import make_stdout_lenient
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.launch.sharing import read_data_file, read_settings_file
from dance.gan.builtin.run import train
from dance.gan.common.ranks import find_exit_code, preload_engine


def preload(*_: str) -> None:
    """Does once for all ranks what each would do at its start."""
    preload_engine()
    import_module("dance.gan.builtin.training")


def _train_rank() -> None:
    config, models = read_settings_file(sys.argv[1])
    # The launcher has resolved the config, so every setting counts as explicit.
    if train(config, data=read_data_file(sys.argv[2]), models=models, named=setting_types()).interrupted:
        raise KeyboardInterrupt


if __name__ == "__main__":
    make_stdout_lenient()
    sys.exit(find_exit_code(_train_rank, explains_divergence=True))
