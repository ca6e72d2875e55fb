"""One process of a run, under torchrun's variables: `python -m dance.gan CONFIG.json [DATA [MODELS]]`."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from dance.base.launch import DIVERGED, INTERRUPTED, LOST
from dance.base.write_text import print_anything, visible
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.config import RunConfig
from dance.gan.config.named_settings import kinds_by_name
from dance.gan.runner.engine import train
from dance.gan.runner.sharing import received, received_models


def main(arguments: list[str]) -> int:
    print_anything()
    try:
        config = RunConfig.from_json(json.loads(Path(arguments[0]).read_text(encoding="utf-8")))
        data = received(arguments[1]) if len(arguments) > 1 else None
        models = received_models(arguments[2]) if len(arguments) > 2 else None
        return (
            INTERRUPTED if train(config, data=data, models=models, named=kinds_by_name()).interrupted else 0
        )
    except KeyboardInterrupt:
        return INTERRUPTED
    except (DanceError, ValueError) as error:
        if not isinstance(error.__cause__, PeerError):  # else the peer has said it, in this terminal
            text = visible(error, lines=True)
            print(f"dance: node {os.environ.get('RANK', '?')}: {text}", file=sys.stderr)
        return DIVERGED if isinstance(error, NonFiniteError) else LOST if isinstance(error, PeerError) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
