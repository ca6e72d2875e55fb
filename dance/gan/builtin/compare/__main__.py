"""One run of a comparison in a process of its own: `python -m dance.gan.builtin.compare CONFIG.json`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from dance.base.launch import EXIT_DIVERGED, EXIT_INTERRUPTED
from dance.base.write_text import escape_invisible, make_stdout_lenient
from dance.errors import DanceError
from dance.gan.builtin.compare.running import train_to_end
from dance.gan.builtin.config import RunConfig

_EXIT_CODES = {"done": 0, "diverged": EXIT_DIVERGED, "begun": EXIT_INTERRUPTED}


def main(arguments: list[str]) -> int:
    """Trains the run whose config file is the first argument, and returns the exit code."""
    make_stdout_lenient()  # characters that the log's encoding lacks must not fail the run
    try:
        config_text = Path(arguments[0]).read_text(encoding="utf-8")
        config = RunConfig.from_json(json.loads(config_text))
        state = train_to_end(config)
        return _EXIT_CODES[state]
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except (DanceError, ValueError) as error:
        print(f"dance: {escape_invisible(error, lines=True)}", flush=True)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
