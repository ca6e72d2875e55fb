"""The processes that `dance fit`, `dance train` and `dance compare` start on one machine.

Each runs this module, which reads its *work*, a function without arguments, from a private file.
"""

from __future__ import annotations

import os
import pickle
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from dance.base import launch
from dance.base.forking import launch_here
from dance.base.site_names import FOLDER_VARIABLE, add_site_names, is_invited
from dance.base.transcript import say
from dance.base.write_text import make_stdout_lenient
from dance.errors import DanceError, NonFiniteError, PeerError
from dance.gan.common.devices import choose_device

Work = Callable[[], object]
MAX_RESTARTS = 3  # of a process that the system has killed
BEGUN_FILE = "begun"  # in the private folder of an invited party


def launch_ranks(
    work: Work, preload: Work, *, num_processes: int, device: str, is_preloaded: bool = False, **options: Any
) -> bool:
    """Does ``work`` in each of several processes, and returns whether a signal has ended them.

    On a CPU they are forks of a process that has called ``preload``. Forks cannot use CUDA if an import has
    asked for a GPU, so ranks with one each start by themselves.

    Args:
        work: It may raise KeyboardInterrupt, and finds its rank in torchrun's variables.
        preload: Does once what each rank would do at its start. It must start no threads.
        num_processes: The number of ranks.
        device: The value of --device.
        is_preloaded: Whether this process is such a fork itself, and has computed with only one thread.
        options: Further ones of `dance.base.launch.Ranks`.
    """
    options |= {"num_processes": num_processes, "restarts": MAX_RESTARTS}
    is_on_cpu = choose_device(device, 0).type == "cpu"
    if is_on_cpu and is_preloaded:
        return launch_here(partial(_find_exit_code, work), **options)
    with tempfile.TemporaryDirectory() as folder:
        _, module, *arguments = write_work(work, Path(folder), preload)
        return (launch.launch_forks if is_on_cpu else launch.launch)(module, arguments, **options)


def write_work(work: Work, private_folder: Path, preload: Work | None = None) -> list[str]:
    """Returns Python's arguments for a rank. Raises PicklingError if the work cannot reach it."""
    import cloudpickle

    nn = sys.modules.get("torch.nn")  # A site's launcher need not import torch, and then has no modules.

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # it has no type hints
        """Pickles lambdas and the classes of a script by value, and layers with parametrizations too."""

        def reducer_override(self, value: Any) -> Any:
            if (
                nn is not None
                and isinstance(value, nn.Module)
                and nn.utils.parametrize.is_parametrized(value)
            ):
                return object.__new__, (type(value),), vars(value)  # Its own method refuses.
            return super().reducer_override(value)

    path = private_folder / "work.pickle"
    with open(path, "wb") as file:
        pickle.dump((sys.path, preload), file)
        try:
            Pickler(file).dump(work)
        except (TypeError, RuntimeError) as error:
            raise pickle.PicklingError(error) from error
    return ["-m", __name__, str(path)]


def note_begun() -> None:
    """From now on this rank decides what to do if the hub is stopped. Until then its launcher ends it."""
    if is_invited():
        Path(os.environ[FOLDER_VARIABLE], BEGUN_FILE).touch()


def import_modules(names: Sequence[str]) -> None:
    """Imports these modules, and those that the first optimizer and `attach` would."""
    for name in ("torch._dynamo", "dance.gan.attached.saving.checkpoints", *names):
        with suppress(Exception):  # The rank that needs it names the cause.
            import_module(name)


def preload(path: str) -> None:
    """`dance.base.forking` calls this. The work stays unread, since it may import code of the user's."""
    _, function = pickle.loads(Path(path).read_bytes())
    function()


def _do_work(path: str) -> None:
    with open(path, "rb") as file:  # It is trusted: our own launcher has written it.
        launcher_path, _ = pickle.load(file)
        sys.path += [folder for folder in launcher_path if folder not in sys.path]
        work = pickle.load(file)
    work()


def _find_exit_code(work: Work) -> int:
    """Does the work of a rank, and prints its error, unless that only repeats the error of a peer."""
    try:
        with launch.interrupt_on_stop_signals():
            work()
    except KeyboardInterrupt:
        return launch.EXIT_INTERRUPTED
    except (DanceError, ValueError, OSError) as error:
        if os.environ.get("DANCE_TRACEBACK", "") not in ("", "0"):
            raise
        if str(error) != str(error.__cause__) or not isinstance(error.__cause__, PeerError):
            say(add_site_names(f"dance: node {os.environ['RANK']}: {error}"), to_stderr=True)
        if isinstance(error, PeerError):
            return launch.EXIT_PEERS_LOST
        return launch.EXIT_DIVERGED if isinstance(error, NonFiniteError) else 1
    return 0


if __name__ == "__main__":
    make_stdout_lenient()
    sys.exit(_find_exit_code(partial(_do_work, sys.argv[1])))
