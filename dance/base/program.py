"""Starts a user's program so that a part of dance is installed in each of its processes that imports torch.

The program runs as it would without dance. Its environment has the folder `startup` on PYTHONPATH, and a
variable for each *hook*: a module of dance, and the arguments of its function ``install``.

Hooks are installed by ``sitecustomize``, because under runpy no child process would have them.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import signal
import sys
import tempfile
import zipfile
from collections.abc import Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import NoReturn

from dance.base.startup import dance_hooks

_POLL_S = 1.0


def resolve_command(program: Sequence[str], example: str) -> list[str]:
    """Returns the command line of ``program``: a command, a Python script or -m MODULE, with its arguments.

    Raises ValueError if there is no such program.
    """
    if list(program) in ([], ["-m"]):
        raise ValueError(f"expected {example}")
    name = os.path.expanduser(program[0])
    # The commands of this environment are found even if it is not activated.
    executable = shutil.which(name) or shutil.which(name, path=os.path.dirname(sys.executable))
    if name == "-m" or _is_python_script(Path(name), is_command=executable is not None):
        return [sys.executable, *_get_interpreter_flags(), name, *program[1:]]
    if executable is None:
        raise ValueError(
            f"{name}: no such script or command; give a Python file, -m MODULE, or a command such as "
            "torchrun or `bash job.sh`"
        )
    return [executable, *program[1:]]


def _is_python_script(path: Path, *, is_command: bool) -> bool:
    """Returns whether Python should run ``path``; ``is_command`` says if it is also an executable."""
    if path.is_dir():
        return not is_command and (path / "__main__.py").exists()
    if not path.exists() or path.suffix == ".sh":
        return False
    return path.suffix == ".py" or not is_command or zipfile.is_zipfile(path)


def _get_interpreter_flags() -> list[str]:
    """Returns the flags of this interpreter that are meant for the script, such as torchrun's -u."""
    flags = ["-O"] * sys.flags.optimize
    if getattr(sys.__stdout__, "write_through", False):
        flags.append("-u")
    if sys.flags.dont_write_bytecode:
        flags.append("-B")
    if sys.flags.no_user_site:
        flags.append("-s")
    for option in sys.warnoptions:
        flags.append(f"-W{option}")
    for name, value in sys._xoptions.items():
        flags.append(f"-X{name}" if value is True else f"-X{name}={value}")
    return flags


def add_hook(
    environment: MutableMapping[str, str], variable: str, module: str, arguments: Mapping[str, object]
) -> None:
    """Makes processes with ``environment`` call ``module.install(**arguments)`` with torch's import."""
    home = str(Path(dance_hooks.FOLDER).parents[2])
    hook = {"module": module, "arguments": arguments, "prefix": sys.prefix, "home": home}
    environment[variable] = json.dumps(hook)
    folders = [dance_hooks.FOLDER]
    if environment.get("PYTHONPATH"):
        folders += environment["PYTHONPATH"].split(os.pathsep)
    environment["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(folders))


def leave_notice(environment: MutableMapping[str, str], text: str) -> str | None:
    """Has ``text`` printed when this process ends, after `execute`, unless the returned file is deleted.

    A command within another keeps the outer notice. Returns None if no file can be written.
    """
    if dance_hooks.NOTICE in environment:
        _pid, _, path = environment[dance_hooks.NOTICE].partition(" ")
        return path
    try:
        with tempfile.NamedTemporaryFile("w", prefix="dance-notice-", delete=False) as file:
            file.write(text + "\n")
    except OSError:
        return None
    environment[dance_hooks.NOTICE] = f"{os.getpid()} {file.name}"
    _start_notice_watcher(file.name)
    return file.name


def _start_notice_watcher(path: str) -> None:
    """Starts a detached process that prints the file ``path`` if it still exists when this one ends.

    A Python program prints and deletes the file itself, so this serves other commands.
    """
    try:
        command_pidfd = os.pidfd_open(os.getpid())
    except (AttributeError, OSError):  # it needs Linux 5.3
        return
    child_pid = os.fork()
    if child_pid:
        os.waitpid(child_pid, 0)
        os.close(command_pidfd)
        return
    try:
        if os.fork() == 0:  # a grandchild, so that the command has no child that it has not started
            os.setsid()
            os.closerange(0, 2)  # standard input and output
            while os.path.exists(path):
                has_ended, _, _ = select.select([command_pidfd], [], [], _POLL_S)
                if has_ended:
                    dance_hooks.print_notice(path)
                    break
    finally:
        os._exit(0)


def execute(command: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replaces this process by ``command``, which thus keeps its id, signals, files and exit code."""
    sys.stdout.flush()
    sys.stderr.flush()
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and a command would inherit that
        signal.signal(number, signal.SIG_DFL)
    os.execve(command[0], list(command), environment)
