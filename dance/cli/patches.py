"""`dance diff` and `dance patch`: lossless patches between checkpoints."""

from __future__ import annotations

import os
from dataclasses import dataclass

from dance.base.progress import Progress
from dance.base.write_text import escape_invisible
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
    description = """Write a lossless patch from one checkpoint to another. Tensors are matched by name,
also across shards; the other files of a folder are included, except .git. Memory use is bounded.

examples:
  dance diff step-100.safetensors step-101.safetensors -o 101.patch
  dance diff base-model/ fine-tuned/ -o fine-tuned.patch"""
    config = parse(DiffConfig, "dance diff", description, arguments)
    from dance.patches.files import diff_files

    with Progress("comparing") as bar:
        new_nbytes = diff_files(config.old, config.new, config.out, force=config.force, progress=bar.update)
    patch_nbytes = os.path.getsize(config.out)
    print(
        escape_invisible(
            f"{config.out}: {patch_nbytes:,} bytes, {patch_nbytes / new_nbytes:.2%} of {config.new}"
        )
    )
    return 0


def patch(arguments: list[str]) -> int:
    description = """Restore a checkpoint, byte for byte, from an older one and the patch of `dance diff`. The
output appears only when it is complete and checked.

examples:
  dance patch step-100.safetensors 101.patch -o step-101.safetensors
  dance patch base-model/ fine-tuned.patch -o fine-tuned/"""
    config = parse(PatchConfig, "dance patch", description, arguments)
    if not config.out:
        raise ValueError("patch: name the file or folder to write with -o NEW")
    from dance.patches.files import patch_files

    with Progress("patching") as bar:
        nbytes = patch_files(config.old, config.patch, config.out, force=config.force, progress=bar.update)
    print(escape_invisible(f"{config.out}: {nbytes:,} bytes, checked"))
    return 0
