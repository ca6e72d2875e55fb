"""Temporary files in which the launcher passes the data, which it reads once, and networks to its nodes."""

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
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.data.node_data import Folders, RunData
from dance.gan.builtin.models import Models


def write_data_file(data: RunData) -> IO[bytes]:
    """Returns an open file that holds the loaded data: the data set, or the folders of all D-Nodes.

    The file has no name, so that it disappears with the run.
    """
    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by the caller
    try:
        torch.save(data.real if data.folders is None else data.folders, file)
        file.flush()
    except OSError as error:
        raise DanceError(
            f"the images cannot be written to {tempfile.gettempdir()} for the processes of the nodes "
            f"({error.strerror or error}); set TMPDIR to a folder with more room"
        ) from error
    return file


def read_data_file(path: str) -> ImageData | Folders:
    """Maps the data that `write_data_file` wrote into memory."""
    data = torch.load(path, mmap=True, weights_only=False)  # trusted: written by our own launcher
    assert isinstance(data, (ImageData, Folders))
    return data


def _allocate_module(module_class: type[nn.Module]) -> nn.Module:
    """Creates a module without calling `__init__`; unpickling then fills in its attributes."""
    return module_class.__new__(module_class)


def write_settings_file(config: RunConfig, models: Models) -> IO[bytes]:
    """Returns an open file, without a name, that holds settings and networks, and the path to import from."""
    import cloudpickle

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no type hints
        """Pickles lambdas and the classes of a script by value, and layers with parametrizations too."""

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, nn.Module) and parametrize.is_parametrized(value):
                # Such a module refuses to be pickled, so give its constructor, arguments and state.
                return _allocate_module, (type(value),), vars(value)
            return super().reducer_override(value)

    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by the caller
    try:
        pickle.dump(sys.path, file)
        Pickler(file).dump((config, models))
        file.flush()
    except (pickle.PicklingError, TypeError, RuntimeError) as error:
        file.close()
        raise ValueError(
            f"models: they cannot be pickled for the processes of the nodes ({error}); build them by a "
            "function in a module of its own, or use RunConfig(simulate=True)"
        ) from error
    return file


def read_settings_file(path: str) -> tuple[RunConfig, Models]:
    """Loads what `write_settings_file` wrote, after adding the launcher's import path."""
    with open(path, "rb") as file:  # It is trusted: our own launcher has written it.
        launcher_path = pickle.load(file)
        sys.path += [folder for folder in launcher_path if folder not in sys.path]
        config, models = pickle.load(file)
    return config, models
