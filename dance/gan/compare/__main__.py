"""One run of a comparison in a process of its own: `python -m dance.gan.compare CONFIG.json`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from dance.base.launch import DIVERGED, INTERRUPTED
from dance.base.write_text import print_anything, visible
from dance.errors import DanceError
from dance.gan.compare.running import train_to_end
from dance.gan.config import RunConfig

_EXIT_CODES = {"done": 0, "diverged": DIVERGED, "begun": INTERRUPTED}


def main(arguments: list[str]) -> int:
    """Trains the run whose config file is the first argument, and returns the exit code."""
    print_anything()  # characters that the log's encoding lacks must not fail the run
    try:
        config_text = Path(arguments[0]).read_text(encoding="utf-8")
        config = RunConfig.from_json(json.loads(config_text))
        state = train_to_end(config)
        return _EXIT_CODES[state]
    except KeyboardInterrupt:
        return INTERRUPTED
    except (DanceError, ValueError) as error:
        print(f"dance: {visible(error, lines=True)}", flush=True)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
