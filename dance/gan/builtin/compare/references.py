"""The measurements after the runs of a comparison: reference rows, and scores by DINOv2.

A reference row looks like a finished run, but scores real images. In the WebP row every node simply sends
its images as one sheet, a grid in a WebP file, of as many bytes as the cheapest method sends.
"""

from __future__ import annotations

import io
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from dance.errors import DanceError
from dance.gan.builtin.compare.folder import Finished
from dance.gan.builtin.process import say
from dance.gan.builtin.data.node_data import is_private, run_data
from dance.gan.builtin.output.judging import evaluate
from dance.gan.common.pictures import are_points
from dance.gan.common.torch_defaults import plain_torch
from dance.gan.one_shot.gaussians import MEGABYTES
from dance.gan.scores.classifier import BATCH
from dance.gan.scores.evaluator import Evaluator
from dance.gan.scores.judge import Judgement

_WEBP_LABEL = "real images as WebP"
_REAL_LABEL = "real images"
_WEBP_QUALITY = 60
_MAX_WEBP_HEIGHT = 16_383  # pixels
_SHEET_COLUMNS = 16
_TRIAL_IMAGES = 64


@dataclass(frozen=True)
class _Reference:
    """A reference row, and the images that it scores."""

    row: Finished
    images: Tensor


def as_webp(images: Tensor, nbytes: float) -> tuple[Tensor, int]:
    """Encodes nearly as many of the first images as fit in `nbytes`. Returns them decoded, and the size."""
    trial_count = min(_TRIAL_IMAGES, len(images))
    trial_nbytes = len(_encode_sheet(images[:trial_count]))
    count = int(trial_count * nbytes / trial_nbytes)
    count = max(1, min(len(images), count))
    webp = _encode_sheet(images[:count])
    while len(webp) > nbytes and count > 1:
        count = max(1, int(0.99 * count * nbytes / len(webp)))
        webp = _encode_sheet(images[:count])
    return _decode_sheet(webp, images.shape[1:])[:count], len(webp)


def _encode_sheet(images: Tensor) -> bytes:
    """Returns a WebP file with a grid of images (n, c, h, w) in [-1, 1]. The last one fills its row."""
    from PIL import Image  # optional

    count, channels, height, width = images.shape
    max_rows = _MAX_WEBP_HEIGHT // height
    columns = max(min(count, _SHEET_COLUMNS), math.ceil(count / max_rows))
    rows = math.ceil(count / columns)
    indices = torch.arange(rows * columns).clamp(max=count - 1)
    grid = images[indices].view(rows, columns, channels, height, width)
    sheet = grid.permute(0, 3, 1, 4, 2).reshape(rows * height, columns * width, channels)
    pixels = ((sheet + 1) * 127.5).round().byte().squeeze(2)
    file = io.BytesIO()
    Image.fromarray(pixels.numpy()).save(file, "webp", quality=_WEBP_QUALITY)
    return file.getvalue()


def _decode_sheet(webp: bytes, image_shape: Sequence[int]) -> Tensor:
    """Returns all cells of a sheet as images (n, c, h, w) in [-1, 1]."""
    from PIL import Image  # optional

    channels, height, width = image_shape
    picture = Image.open(io.BytesIO(webp)).convert("RGB" if channels == 3 else "L")
    sheet = torch.from_numpy(np.array(picture))
    rows = len(sheet) // height
    grid = sheet.view(rows, height, -1, width, channels).permute(0, 2, 4, 1, 3)
    return grid.flatten(0, 1) / 127.5 - 1


@plain_torch()
def measure_references(
    runs: Sequence[Finished], *, webp: bool, judge: bool
) -> tuple[list[Finished], list[Finished]]:
    """Returns the runs and the reference rows.

    `webp` adds the WebP row, if the runs share their data and none is private. `judge` adds a row of
    uncompressed real images, and gives all rows the scores of DINOv2.
    """
    webp_reference = None
    share_data = len({run.config.data for run in runs}) == 1
    if webp and share_data and not any(is_private(run.config) for run in runs):
        try:
            webp_reference = _measure_webp(runs)
        except (DanceError, ValueError, OSError) as error:  # the images may be elsewhere by now
            say(f"no row of {_WEBP_LABEL}: {error}")
    if judge:
        return _score_with_dino(runs, webp_reference)
    references = [] if webp_reference is None else [webp_reference.row]
    return list(runs), references


def _score_with_dino(
    runs: Sequence[Finished], webp_reference: _Reference | None
) -> tuple[list[Finished], list[Finished]]:
    """Returns the runs and the reference rows, all with the scores of DINOv2."""
    sources: dict[str, Path | Tensor] = {str(run.folder): run.folder for run in runs if run.diverged is None}
    if webp_reference is not None:
        sources[_WEBP_LABEL] = webp_reference.images
    evaluation = evaluate(sources)
    for note in evaluation.notes:
        say(note)

    scored_runs = [_with_scores(run, evaluation.rows.get(str(run.folder))) for run in runs]
    references = []
    if webp_reference is not None:
        references.append(_with_scores(webp_reference.row, evaluation.rows.get(_WEBP_LABEL)))
    real_summary = {"fid": runs[0].summary.get("fid_real")}
    real_row = replace(runs[0], label=_REAL_LABEL, summary=real_summary, diverged=None)
    references.append(_with_scores(real_row, evaluation.real))
    return scored_runs, references


def _with_scores(run: Finished, judgement: Judgement | None) -> Finished:
    """Returns the run with DINOv2's scores in its summary, as "dino_kid" and so on."""
    if judgement is None:
        return run
    scores = {f"dino_{key}": value for key, value in asdict(judgement).items()}
    return replace(run, summary={**run.summary, **scores})


def _measure_webp(runs: Sequence[Finished]) -> _Reference | None:
    """Returns the WebP row, or None if the data is points in the plane rather than images."""
    # These settings load the images of all nodes, split as in the runs.
    config = replace(runs[0].config, algorithm="gaussians", simulate=True, conditional=False)
    data = run_data(config)
    if are_points(data.parts[0].shape[1:]):
        return None

    budget_nbytes = _cheapest_nbytes(runs)
    rng = torch.Generator().manual_seed(config.seed)
    images_by_node = []
    total_nbytes = 0
    for part in data.parts:
        order = torch.randperm(len(part), generator=rng)
        node_images, nbytes = as_webp(part.images[order], budget_nbytes)
        images_by_node.append(node_images)
        total_nbytes += nbytes
    images = torch.cat(images_by_node)
    order = torch.randperm(len(images), generator=rng)
    images = images[order[: config.evaluate_images]]

    summary: dict[str, float | None] = {"bytes_per_node": total_nbytes / len(images_by_node)}
    if data.real is not None:
        batches = iter(torch.split(images, BATCH))  # the evaluator asks for batches of this size
        evaluator = Evaluator(data.real, num_images=len(images))
        evaluation = evaluator.evaluate(lambda count: next(batches))
        summary["fid"] = evaluation.fid
        summary["score"] = evaluation.score
    row = replace(runs[0], label=_WEBP_LABEL, config=config, summary=summary, lines=(), diverged=None)
    return _Reference(row, images)


def _cheapest_nbytes(runs: Sequence[Finished]) -> float:
    """Returns the fewest bytes per node of a complete run that sent any; by default those of gaussians."""
    costs: list[float] = []
    for run in runs:
        nbytes = run.summary.get("bytes_per_node")
        if nbytes and not run.summary.get("interrupted"):
            costs.append(nbytes)
    return min(costs, default=MEGABYTES * 1e6)
