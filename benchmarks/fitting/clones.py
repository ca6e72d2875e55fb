"""Reads the files of a public git repository at a fixed commit, without a work tree."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from benchmarks.findings import say


class Clone:
    """Downloads the commit into ``cache``, unless it is there."""

    def __init__(self, name: str, commit: str, cache: Path) -> None:
        self._folder = cache / name.replace("/", "+")
        self._commit = commit
        if not (self._folder / commit).exists():
            url = f"https://github.com/{name}"
            say(f"downloading {url}")
            self._folder.mkdir(parents=True, exist_ok=True)
            self._run_git("init", "--quiet", "--bare")
            self._run_git("fetch", "--depth=1", url, commit)
            (self._folder / commit).touch()
        self.paths = self._run_git("ls-tree", "-rz", "--name-only", commit).decode().split("\0")[:-1]

    def read(self, path: str) -> bytes:
        return self._run_git("show", f"{self._commit}:{path}")

    def _run_git(self, *arguments: str) -> bytes:
        process = subprocess.run(["git", *arguments], cwd=self._folder, stdout=subprocess.PIPE, check=False)
        if process.returncode:
            sys.exit(f"git {arguments[0]} has failed in {self._folder}; check the network, and repeat this")
        return process.stdout
