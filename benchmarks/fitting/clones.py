"""Reads the files of a public git repository at a fixed commit, without a work tree."""

from __future__ import annotations

import io
import subprocess
import sys
from pathlib import Path

from PIL import Image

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

    def list_pictures(self, folder: str) -> list[str]:
        paths = [path for path in self.paths if path.startswith(f"{folder}/") and "/." not in path]
        return sorted(path for path in paths if path.lower().endswith((".jpg", ".bmp", ".png")))

    def read_text(self, path: str) -> str:
        return self._run_git("show", f"{self._commit}:{path}").decode()

    def read_picture(self, path: str) -> Image.Image:
        return Image.open(io.BytesIO(self._run_git("show", f"{self._commit}:{path}"))).convert("RGB")

    def _run_git(self, *arguments: str) -> bytes:
        process = subprocess.run(["git", *arguments], cwd=self._folder, stdout=subprocess.PIPE, check=False)
        if process.returncode:
            sys.exit(f"git {arguments[0]} has failed in {self._folder}; check the network, and repeat this")
        return process.stdout
