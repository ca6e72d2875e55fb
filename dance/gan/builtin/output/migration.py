"""Reads the checkpoints of earlier releases as today's, and completes their folders."""

from __future__ import annotations

import dataclasses
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from dance.base.store import hash_bytes, read_verified
from dance.data.common.reading import reading
from dance.errors import DanceError
from dance.gan.builtin.config import RunConfig
from dance.gan.common.stored import Stored

# Marks checkpoints and offline files that take `Choice.make_relative`; earlier ones sample as they did.
RELATIVE = "relative_choice"

EVALUATION = "evaluation.json"  # the scores by DINOv2, which a run could end with
RETIRED_FILES = ("tensorboard", EVALUATION)

_WITH_REAL_IMAGES = ("latest.png", "real.png", "pictures", "tensorboard")
_LARGEST_SIDE = 1024  # of images whose size a checkpoint does not tell


def read_node_files(path: Path, node_id: int, remedy: str) -> Stored:
    """Reads a node's manifest, which has its own SHA-256 as "check", and the tensors beside it."""
    from safetensors.torch import load

    with reading(path, remedy):
        manifest = json.loads(path.read_bytes())
        if manifest.pop("check") != hash_bytes(json.dumps(manifest, sort_keys=True).encode()):
            raise ValueError("it does not have the content that was written")
        if manifest["node"] != node_id:
            raise ValueError(f"it belongs to node {manifest['node']}, not {node_id}")
    tensor_path = path.with_suffix(".safetensors")
    with reading(tensor_path, remedy):
        data = read_verified(tensor_path, manifest["sha256"])
        if data is None:
            raise ValueError("it does not have the content that was written")
        return Stored(load(data), {**manifest["meta"], "round": manifest["round"]})


def migrate_meta(saved: dict[str, Any], round_folder: Path) -> dict[str, Any]:
    """Returns a checkpoint's metadata with all of today's entries. None stands for one that is not known."""
    meta = {"config": None, "session": "", "job": None, **saved}
    if meta["config"] is None:  # version 0.1 had it only in this file, at the machine of node 0
        with suppress(OSError, ValueError):
            meta["config"] = json.loads((round_folder.parent.parent / "config.json").read_bytes())
    settings = meta["config"] or {}
    if "collected" in meta.get("algorithm", ()):  # of experts, whose hub in version 0.2 has saved neither
        meta["algorithm"] = {"plans": [], "rounds": [], **meta["algorithm"]}
    image_range = settings.get("image_range")
    is_deep = image_range is not None and image_range[1] > 255
    images: dict[str, Any] = {
        "shape": None,
        "class_names": [],
        "range": image_range if is_deep else None,
        RELATIVE: False,
    }
    meta["images"] = images | (saved.get("images") or {})
    if settings.get("conditional") and not meta["images"]["class_names"]:
        meta["images"]["class_names"] = [str(label) for label in range(settings["num_classes"])]
    return meta


def list_real_pictures(run: Path) -> dict[Path, list[Path]]:
    """Returns what shows real images in a run without `private`, by folder, also in those set aside."""
    folders = [folder for folder in (run, *run.glob("previous-*")) if (folder / "config.json").exists()]
    return {folder: [folder / name for name in _WITH_REAL_IMAGES] for folder in folders}


def infer_shape(config: RunConfig, numel: int, folder: Path) -> tuple[int, ...]:
    """Returns the image shape of a 0.1 run: its data's, or the only square with `numel` parameters."""
    # These need torch, which `dance compare --help` does not.
    import torch

    from dance.gan.builtin.data.node_data import run_data
    from dance.gan.builtin.models.build import build_generator

    def fits(shape: tuple[int, ...]) -> bool:
        with suppress(ValueError), torch.device("meta"):  # the shape may be too small for the model
            return sum(tensor.numel() for tensor in build_generator(config, shape).parameters()) == numel
        return False

    with suppress(DanceError, ValueError, OSError):
        data = run_data(dataclasses.replace(config, simulate=True))
        shape = tuple(data.parts[0].shape[1:])
        if fits(shape):
            return shape
    sides = range(1, _LARGEST_SIDE) if config.image_size is None else [config.image_size]
    squares = []
    for side in sides:
        squares += [(1, side, side), (3, side, side)]
    matches = [square for square in squares if fits(square)]
    if len(matches) != 1:
        raise DanceError(
            f"{folder} does not say which size its images have, and its data ({config.data}) is not there; "
            "put the data back, or call dance.gan.load_generator with image_shape=(channels, height, width)"
        )
    return matches[0]
