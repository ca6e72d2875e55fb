"""The command `dance evaluate`.

`dance.gan.evaluating` computes the scores. It is imported late, so that `--help` does not load torch.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from dance.base.write_text import escape_invisible, print_rows
from dance.cli.parsing import parse

if TYPE_CHECKING:
    from dance.gan.evaluating import Judged
    from dance.gan.scores.scorer import Evaluation


@dataclass(frozen=True, kw_only=True)
class EvaluateConfig:
    runs: tuple[str, ...]
    """Folders of runs or of checkpoints, or generated images (a folder, .npz)."""
    data: str | None = None
    """The training images, with held-out ones in DATA/test or DATA/val; None: those of the first run."""
    site: str | None = None
    """For runs of `dance fit`, the one site whose samples and images to compare; None: all."""
    count: int = 1000
    """Maximum number of images per set. Scores are comparable only at equal count and side."""
    side: int | None = None
    """DINOv2's input size in pixels, a multiple of 14; None: about the images' size, from 56 to 112."""
    seed: int = 0
    """Seed of the generators' noise."""
    image_size: int | None = None
    """Resize and crop generated images in files to this many pixels per side; real ones are matched."""
    image_fit: Literal["crop", "pad"] | None = None
    """Crop or pad images in files that are resized to a square; None: crop, real ones as the first run."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in all files of generated images, such as -1 1; others are clipped."""
    data_range: tuple[float, float] | None = None
    """Values of black and white in the real images; None: as in the first run, or inferred."""
    network: str = "facebook/dinov2-small"
    """The DINOv2 model: its name on huggingface.co, downloaded once, or its folder."""
    device: str = "cpu"
    """Device of DINOv2: cpu, cuda or auto."""
    sheet: str | None = None
    """Write uncurated samples of each generator to this PNG file."""
    json: bool = False
    """Print JSON instead of a table."""


def evaluate(arguments: list[str]) -> int:
    description = """Score generators by DINOv2, a pretrained network that takes no part in training. KID is
the distance from real images (lower is better); coverage and recall are shares of the real images that have
similar generated ones (higher is better); copies is the share of generated images that repeat a training
image, in pixels and in features (about 0.01 without copying). The row of real images is the best to expect.

examples:
  dance evaluate runs/first
  dance evaluate runs/first runs/second --data photos --sheet both.png
  dance evaluate drawn.npz --data photos --json"""
    config = parse(EvaluateConfig, "dance evaluate", description, arguments)
    if config.sheet is not None and Path(config.sheet).suffix.lower() != ".png":
        raise ValueError(f"--sheet: expected the name of a .png file, got {config.sheet!r}")
    from dance.base.files import write_file
    from dance.gan import evaluating

    evaluation = evaluating.evaluate(
        config.runs,
        config.data,
        count=config.count,
        side=config.side,
        seed=config.seed,
        image_size=config.image_size,
        image_fit=config.image_fit,
        image_range=config.image_range,
        data_range=config.data_range,
        network=config.network,
        device=config.device,
        site=config.site,
    )
    if config.json:
        print(json.dumps(evaluation.to_json(), indent=2))
    else:
        _print_table(evaluation)
    if config.sheet is not None:
        write_file(Path(config.sheet), evaluation.sheet())
    return 0


def _print_table(evaluation: Judged) -> None:
    """Prints the scores of the real images and of each generator, one per row, and then any notes."""
    title = "{network} at {side} pixels, against {count:,} real images of {data}"
    print(escape_invisible(title.format(**evaluation.settings)))
    rows = [("real images", evaluation.real), *evaluation.rows.items()]
    columns = ("", "KID", "coverage", "recall", "colour", "copies", "in features")
    print_rows(columns, ([name, *_format_cells(row)] for name, row in rows))
    for note in evaluation.notes:
        print(escape_invisible(f"note: {note}"))


def _format_cells(row: Evaluation) -> list[str]:
    shares = [
        "-" if share is None else f"{share:.3f}" for share in (row.colour, row.copies, row.feature_copies)
    ]
    return [f"{row.kid:z.3f} ± {row.kid_error:.3f}", f"{row.coverage:.2f}", f"{row.recall:.2f}", *shares]
