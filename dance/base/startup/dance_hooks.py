"""Waits for torch in a process under `dance run` or `dance join`, and then installs their hooks.

`sitecustomize` imports it as a top-level module, in interpreters with or without dance. So it imports nothing
of weight.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

# Each variable holds, as JSON, a module of dance and the arguments of its function `install`.
TUNNEL = "DANCE_TUNNEL"
RULES = "DANCE_RULES"
NOTICE = "DANCE_NOTICE"  # the id of the command's process, and the file of `print_notice`
FOLDER = os.path.dirname(os.path.abspath(__file__))


class _TorchWatcher:
    """A module finder that installs ``hooks`` after torch's import, and any of dance's that caused it."""

    def __init__(self, hooks: list[str]) -> None:
        self._hooks = hooks
        self._is_searching = False
        self._num_running_imports = 0

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        is_watched = name == "torch" or name.startswith("dance.")
        if not is_watched or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)  # asks the other finders
        finally:
            self._is_searching = False
        if spec is not None and (name == "torch" or str(spec.origin).endswith(".py")):
            self._watch(spec)
        return spec

    def _watch(self, spec: ModuleSpec) -> None:
        if spec.loader is None:
            return
        original = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            self._num_running_imports += 1
            try:
                original(module)
            finally:
                self._num_running_imports -= 1
            self.install_if_ready()

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]

    def install_if_ready(self) -> None:
        if self._num_running_imports or self not in sys.meta_path:
            return
        if "torch.distributed.distributed_c10d" in sys.modules:
            sys.meta_path.remove(self)
            for hook in self._hooks:
                _install(hook)


def _install(hook_text: str) -> None:
    import json  # only processes with torch pay for it

    hook = json.loads(hook_text)
    # In the command's own environment, an unbuilt source tree in the current folder must not hide dance.
    if hook["prefix"] == sys.prefix:
        sys.path.insert(0, hook["home"])
        try:
            import_module("dance")
        finally:
            sys.path.remove(hook["home"])
    try:
        module = import_module(hook["module"])
    except ImportError:
        if hook["prefix"] == sys.prefix:
            raise
        return  # another environment, without dance; if this process is a rank, its peers will name it
    module.install(**hook["arguments"])


def print_notice(path: str) -> None:
    """Prints and deletes a file, unless another process has deleted it first."""
    with suppress(OSError):
        with open(path, "rb") as file:
            text = file.read()
        os.unlink(path)
        os.write(2, text)


def _print_notice_of_command(pid: int, path: str) -> None:
    if os.getpid() == pid:  # and not a forked child
        with suppress(OSError, ValueError, AttributeError):  # the program may have closed it
            sys.stdout.flush()
        print_notice(path)


def start() -> None:
    """Begins to watch the imports of this process."""
    watcher = _TorchWatcher([os.environ[name] for name in (TUNNEL, RULES) if os.environ.get(name)])
    sys.meta_path.insert(0, watcher)
    watcher.install_if_ready()  # a .pth file may have imported torch
    pid, _, path = os.environ.get(NOTICE, "").partition(" ")
    if pid == str(os.getpid()):
        atexit.register(_print_notice_of_command, int(pid), path)
