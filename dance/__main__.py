"""The command line as `python -m dance`, which also works under torchrun."""

from __future__ import annotations

import sys

from dance.cli import main

if __name__ == "__main__":
    sys.exit(main())
