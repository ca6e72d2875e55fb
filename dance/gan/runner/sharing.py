"""The data of a run, read once by the process that starts the others, which map it into their memory."""

from __future__ import annotations

import tempfile
from typing import IO, Any

import torch

from dance.data import ImageData
from dance.errors import DanceError
from dance.gan.nodes.node_data import Folders, RunData


def shared(found: RunData) -> IO[bytes]:
    """Returns an open file that holds the loaded data: the data set, or the folders of all D-Nodes.

    The file has no name, so that it disappears with the run.
    """
    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by the caller
    try:
        torch.save(found.real if found.folders is None else found.folders, file)
        file.flush()
    except OSError as error:
        raise DanceError(
            f"the images cannot be written to {tempfile.gettempdir()} for the processes of the nodes "
            f"({error.strerror or error}); set TMPDIR to a folder with more room"
        ) from error
    return file


def received(file: str) -> ImageData | Folders:
    """Returns what `shared` wrote to the file of this name."""
    data: Any = torch.load(file, mmap=True, weights_only=False)  # trusted: written by our own launcher
    assert isinstance(data, (ImageData, Folders))
    return data
