"""Checks that `dance fit` learns the colours of two sites on a GPU, and scores them.

It needs the extra `fit`, and the two pretrained networks.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

import dance

COLOURS = {"red": (200, 40, 40), "blue": (40, 40, 200)}


def write_discs(folder: Path, colour: tuple[int, ...], count: int = 60) -> Path:
    """Writes images of a white disc on ``colour``."""
    folder.mkdir(parents=True, exist_ok=True)
    for index, (x, y, size) in enumerate(np.random.default_rng(colour).integers(4, 24, (count, 3)).tolist()):
        image = Image.new("RGB", (48, 48), colour)
        ImageDraw.Draw(image).ellipse((x, y, x + size, y + size), "white")
        image.save(folder / f"{index}.png")
    return folder


def main(device: str = "cuda") -> None:
    with tempfile.TemporaryDirectory() as root:
        folders = [write_discs(Path(root, site), colour) for site, colour in COLOURS.items()]
        run = dance.gan.fit(folders, out=Path(root, "run"), steps=100, device=device)
        for site, colour in COLOURS.items():
            means = dance.gan.load_generator(run, site=site).sample(20).mean((0, 2, 3))
            if int(means.argmax()) != np.argmax(colour):
                sys.exit(f"the samples of the site {site} have the mean colour {means.tolist()}")
    print("each site has its own colour")


if __name__ == "__main__":
    main(*sys.argv[1:])
