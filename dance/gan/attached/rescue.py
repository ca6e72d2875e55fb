"""`Rescue` keeps an error that refuses a script's last lines from costing the trained generator."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import torch
from torch import nn


class Rescue:
    """Saves the ``generator`` of a rank 0 to a new file in the working directory."""

    def __init__(self, generator: nn.Module) -> None:
        self._generator = generator
        self._path: Path | None = None

    def save(self) -> str:
        """Returns a sentence for the end of an error message. A further call replaces the file."""
        try:
            if self._path is None:
                descriptor, name = tempfile.mkstemp(prefix="rescued-generator-", suffix=".pt", dir=Path.cwd())
                os.close(descriptor)
                self._path = Path(name)
            torch.save(self._generator.state_dict(), self._path)
        except (OSError, RuntimeError) as error:
            return f". The generator could not be saved: {error}"
        return f". The trained generator's state_dict is in {self._path}"
