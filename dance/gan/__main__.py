"""One process of a run, under torchrun's variables: `python -m dance.gan CONFIG.json [DATA [MODELS]]`."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from dance.base.launch import EXIT_DIVERGED, EXIT_INTERRUPTED, EXIT_PEERS_LOST
from dance.base.write_text import escape_invisible, make_stdout_lenient
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import setting_types
from dance.gan.builtin.launch.engine import train
from dance.gan.builtin.launch.sharing import read_data_file, read_models_file


def main(arguments: list[str]) -> int:
    """Trains this process's node from the files that the launcher wrote, and returns the exit code."""
    make_stdout_lenient()
    try:
        config_text = Path(arguments[0]).read_text(encoding="utf-8")
        config = RunConfig.from_json(json.loads(config_text))
        data = read_data_file(arguments[1]) if len(arguments) > 1 else None
        models = read_models_file(arguments[2]) if len(arguments) > 2 else None
        # The launcher has resolved the config, so every setting counts as explicit.
        result = train(config, data=data, models=models, named=setting_types())
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (DanceError, ValueError) as error:
        # A peer that caused the error has already printed it in this terminal.
        if not isinstance(error.__cause__, PeerError):
            message = escape_invisible(error, lines=True)
            print(f"dance: node {os.environ.get('RANK', '?')}: {message}", file=sys.stderr)
        if isinstance(error, NonFiniteError):
            return EXIT_DIVERGED
        if isinstance(error, PeerError):
            return EXIT_PEERS_LOST
        return 1
    return EXIT_INTERRUPTED if result.interrupted else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
