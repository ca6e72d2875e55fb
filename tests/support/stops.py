"""Stops a command at each of its operations on files, and compares the tree with its two valid states."""

import errno
import itertools
import os
import shutil
import signal
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from processes import HANGS_S, forkserver, prepare

FAULTS = ("full disk", "SIGKILL", "SIGTERM", "SIGHUP", "SIGINT")
_CHANGES = ("os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.truncate")
_UNREACHED = 99


def read_tree(root="."):
    """Follows links. A folder has the content None."""
    paths = [
        Path(at, name) for at, *names in os.walk(root, followlinks=True) for name in itertools.chain(*names)
    ]
    return {str(path.relative_to(root)): path.read_bytes() if path.is_file() else None for path in paths}


def list_visible(tree):
    """Leaves out folders, and what a kill may leave hidden."""
    return {name: data for name, data in tree.items() if data is not None and ".dance-" not in name}


def stop(command, fault, number):
    """Returns the exit code of ``command`` in a fork, or None if it has fewer operations than ``number``."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return None if code == _UNREACHED else code
    counts = itertools.count(1)

    def watch(event, arguments):
        is_change = event in _CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if is_change and next(counts) == number:
            if fault == "full disk":
                raise OSError(errno.ENOSPC, "No space left on device")
            signal.raise_signal(getattr(signal, fault))

    code = 1
    try:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        sys.addaudithook(watch)
        code = command() or 0
    finally:
        os._exit(code if next(counts) > number else _UNREACHED)


def in_process(function, *args):
    """Calls it in this folder and environment, in a process that has no threads and so may fork."""
    with ProcessPoolExecutor(1, forkserver(), prepare) as pool:
        return pool.submit(_enter, os.getcwd(), dict(os.environ), function, args).result(HANGS_S)


def _enter(folder, environment, function, args):
    os.chdir(folder)
    os.environ.update(environment)
    return function(*args)


def restore(tree, folders):
    for folder in folders:
        for path in set(Path(folder).iterdir()) - set(map(Path, folders)):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    for name, data in sorted(tree.items()):
        Path(name).mkdir(exist_ok=True) if data is None else Path(name).write_bytes(data)


def try_all_stops(command, faults=FAULTS, links=()):
    """Returns the number of kills that have left visible files of neither state, until the repeat."""
    old = read_tree()
    assert not command()
    new = read_tree()
    assert new != old
    num_mixed = 0
    for fault in faults:
        for number in itertools.count(1):
            restore(old, [".", *links])
            code = stop(command, fault, number)
            if code is None:
                break
            tree = read_tree()
            is_done = list_visible(tree) == list_visible(new)
            assert is_done or code, (fault, number)
            if fault == "SIGKILL":
                num_mixed += not is_done and list_visible(tree) != list_visible(old)
            elif not is_done:
                assert tree == old, (fault, number)
            assert not command() or is_done, (fault, number)
            assert read_tree() == new, (fault, number)
        assert number > 5
    return num_mixed
