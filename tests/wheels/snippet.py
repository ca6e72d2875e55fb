"""Runs the README's GAN in an empty folder, one rank for each Python: ``snippet.py PYTHON...``.

It starts the ranks itself, because torchrun cannot start those of an emulated Python.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile

from uses import README, find_scripts


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def main(*pythons: str) -> None:
    """Fails unless all ranks run to the end."""
    code = find_scripts(README.read_text())[-1]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(len(pythons))}
    shared |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        ranks = [
            subprocess.Popen([python, "-c", code], cwd=folder, env=os.environ | shared | {"RANK": str(rank)})
            for rank, python in enumerate(pythons)
        ]
        try:
            for python, process in zip(pythons, ranks, strict=True):
                if process.wait(timeout=900) != 0:
                    sys.exit(f"the README's snippet failed with {python}")
        finally:
            for process in ranks:
                process.kill()
    print(f"  the README's snippet ran on {len(pythons)} ranks")


if __name__ == "__main__":
    main(*sys.argv[1:])
