"""`dance diff` and `dance patch`: lossless patches between checkpoints."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

from dance.base.write_text import visible
from dance.cli.parsing import parse


@dataclass(frozen=True, kw_only=True)
class DiffConfig:
    old: str
    """The checkpoint that the receiver has: a safetensors file or a Hugging Face folder."""
    new: str
    """The checkpoint that the receiver needs."""
    out: str = "model.patch"
    """The patch to write; also -o."""
    force: bool = False
    """Replace an existing file."""


@dataclass(frozen=True, kw_only=True)
class PatchConfig:
    old: str
    """The checkpoint that the patch was made from; it stays as it is, unless it is also --out."""
    patch: str
    """The output of `dance diff`."""
    out: str = ""
    """The file or folder to write; also -o. Required."""
    force: bool = False
    """Replace an existing file; folders are never replaced."""


def diff(arguments: list[str]) -> int:
    description = """Write a lossless patch from one checkpoint to another. Tensors are matched also across
shards and renames; the other files of a folder are included, except .git. Memory use is bounded.

examples:
  dance diff step-100.safetensors step-101.safetensors -o 101.patch
  dance diff base-model/ fine-tuned/ -o fine-tuned.patch"""
    config = parse(DiffConfig, "dance diff", description, _long(arguments))
    from dance.patches.files import diff_files

    total = _run(diff_files, "comparing", config.old, config.new, config.out, force=config.force)
    size = os.path.getsize(config.out)
    print(visible(f"{config.out}: {size:,} bytes, {size / total:.2%} of {config.new}"))
    return 0


def patch(arguments: list[str]) -> int:
    description = """Restore a checkpoint, byte for byte, from an older one and the patch of `dance diff`. The
output appears only when it is complete and checked.

examples:
  dance patch step-100.safetensors 101.patch -o step-101.safetensors
  dance patch base-model/ fine-tuned.patch -o fine-tuned/"""
    config = parse(PatchConfig, "dance patch", description, _long(arguments))
    if not config.out:
        raise ValueError("patch: name the file or folder to write with -o NEW")
    from dance.patches.files import patch_files

    total = _run(patch_files, "patching", config.old, config.patch, config.out, force=config.force)
    print(visible(f"{config.out}: {total:,} bytes, checked"))
    return 0


def _long(arguments: list[str]) -> list[str]:
    return ["--out" if word == "-o" else word for word in arguments]


def _run(work: Callable[..., int], label: str, *paths: str, force: bool) -> int:
    from rich.console import Console
    from rich.progress import DownloadColumn, Progress

    console = Console(stderr=True)
    with Progress(*Progress.get_default_columns(), DownloadColumn(), console=console, transient=True) as bar:
        task = bar.add_task(label, total=None)
        return work(
            *paths, force=force, progress=lambda done, total: bar.update(task, completed=done, total=total)
        )
