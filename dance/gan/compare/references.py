"""Measurements after the runs of a comparison: real images at equal bytes as WebP, and scores by DINOv2."""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import asdict, replace

import numpy as np
import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.algorithms.gaussians import MEGABYTES
from dance.gan.compare.folder import Finished
from dance.gan.metrics import Evaluator
from dance.gan.metrics.network import BATCH
from dance.gan.models.torch_defaults import plain_torch
from dance.gan.nodes.node_data import is_private, run_data
from dance.gan.output.judging import evaluate
from dance.gan.output.pictures import are_points
from dance.gan.output.progress import say

WEBP, REAL = "real images as WebP", "real images"
_QUALITY, _ACROSS, _FIRST = 60, 16, 64  # images in a row of the sheet, and in the first trial
_TALLEST = 16_383  # pixels of a WebP


def as_webp(images: Tensor, nbytes: float) -> tuple[Tensor, int]:
    """Returns nearly as many of the images as one WebP of `nbytes` holds, decoded, and its bytes."""
    from PIL import Image

    channels, height, width = images.shape[1:]

    def encoded(count: int) -> io.BytesIO:
        across, file = max(min(count, _ACROSS), math.ceil(count / (_TALLEST // height))), io.BytesIO()
        grid = images[torch.arange(-(-count // across) * across).clamp(max=count - 1)]
        grid = (
            grid.view(-1, across, channels, height, width).permute(0, 3, 1, 4, 2).flatten(2, 3).flatten(0, 1)
        )
        Image.fromarray(((grid + 1) * 127.5).round().byte().squeeze(2).numpy()).save(
            file, "webp", quality=_QUALITY
        )
        return file

    count = min(_FIRST, len(images))
    count = max(1, min(len(images), int(count * nbytes / encoded(count).tell())))
    while (size := (file := encoded(count)).tell()) > nbytes and count > 1:
        count = max(1, int(0.99 * count * nbytes / size))
    sheet = torch.from_numpy(np.array(Image.open(file).convert("RGB" if channels == 3 else "L")))
    grid = sheet.view(len(sheet) // height, height, -1, width, channels).permute(0, 2, 4, 1, 3)
    return grid.flatten(0, 1)[:count] / 127.5 - 1, size


@plain_torch()
def measured(runs: Sequence[Finished], *, webp: bool, judge: bool) -> tuple[list[Finished], list[Finished]]:
    """Returns the runs, with DINOv2's scores if `judge`, and reference rows of real images."""
    found, beside, sent = [*runs], [], {}
    if (
        webp
        and len({run.config.data for run in runs}) == 1
        and not any(is_private(run.config) for run in runs)
    ):
        try:
            if (made := _webp(runs)) is not None:
                beside, sent = [made[0]], {WEBP: made[1]}
        except (DanceError, ValueError, OSError) as error:  # the images may be elsewhere by now
            say(f"no row of {WEBP}: {error}")
    if not judge:
        return found, beside
    folders = {str(run.folder): run.folder for run in runs if run.diverged is None}
    judged = evaluate({**folders, **sent})
    for note in judged.notes:
        say(note)

    def scored(run: Finished, name: str) -> Finished:
        row = judged.real if name == REAL else judged.rows.get(name)
        scores = {f"dino_{key}": value for key, value in asdict(row).items()} if row else {}
        return replace(run, summary={**run.summary, **scores})

    beside.append(
        replace(runs[0], label=REAL, summary={"fid": runs[0].summary.get("fid_real")}, diverged=None)
    )
    return [scored(run, str(run.folder)) for run in runs], [scored(run, run.label) for run in beside]


def _webp(runs: Sequence[Finished]) -> tuple[Finished, Tensor] | None:
    """Returns the WebP row and its images: each node sends as many bytes as in the cheapest method."""
    config = replace(runs[0].config, algorithm="gaussians", simulate=True, conditional=False)
    data, random = run_data(config), torch.Generator().manual_seed(config.seed)
    if are_points(data.parts[0].shape[1:]):
        return None
    sizes = (run.summary.get("bytes_per_node") for run in runs if not run.summary.get("interrupted"))
    nbytes = min(filter(None, sizes), default=MEGABYTES * 1e6)
    sheets = [
        as_webp(part.images[torch.randperm(len(part), generator=random)], nbytes) for part in data.parts
    ]
    images = torch.cat([own for own, _ in sheets])
    images = images[torch.randperm(len(images), generator=random)[: config.evaluate_images]]
    summary: dict[str, float | None] = {"bytes_per_node": sum(size for _, size in sheets) / len(sheets)}
    if data.real is not None:
        batches = iter(torch.split(images, BATCH))
        found = Evaluator(data.real, num_images=len(images)).evaluate(lambda _: next(batches))
        summary |= {"fid": found.fid, "score": found.score}
    return replace(runs[0], label=WEBP, config=config, summary=summary, lines=(), diverged=None), images
