"""What the launching process passes to those of the nodes: the data, which it reads once, and networks."""

from __future__ import annotations

import pickle
import sys
import tempfile
from typing import IO, Any

import torch
from torch import nn
from torch.nn.utils import parametrize

from dance.data import ImageData
from dance.errors import DanceError
from dance.gan.models import Models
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


def _empty(kind: type[nn.Module]) -> nn.Module:
    return kind.__new__(kind)


def shared_models(models: Models) -> IO[bytes]:
    """Returns an open file, without a name, that holds custom networks and the path to import them from."""
    import cloudpickle

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no type hints
        """Pickles lambdas and the classes of a script by value, and layers with parametrizations too."""

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, nn.Module) and parametrize.is_parametrized(value):
                return _empty, (type(value),), vars(value)
            return super().reducer_override(value)

    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by the caller
    try:
        pickle.dump(sys.path, file)
        Pickler(file).dump(models)
        file.flush()
    except (pickle.PicklingError, TypeError, RuntimeError) as error:
        file.close()
        raise ValueError(
            f"models: they cannot be pickled for the processes of the nodes ({error}); build them by a "
            "function in a module of its own, or use RunConfig(simulate=True)"
        ) from error
    return file


def received_models(file: str) -> Models:
    """Returns what `shared_models` wrote to the file of this name."""
    with open(file, "rb") as opened:  # trusted: written by our own launcher
        sys.path += [folder for folder in pickle.load(opened) if folder not in sys.path]
        models: Models = pickle.load(opened)
    return models
