"""The flags of `dance fit`. Importing this module does not import torch."""

from __future__ import annotations

import math
from dataclasses import dataclass

HUB_SETTINGS = ("steps", "image_size", "pad", "batch_size", "labels", "mirror", "turn", "seed", "evaluate")
_LIMITS = {"steps": (1, 10**9), "image_size": (32, 256), "batch_size": (1, 256), "seed": (0, 2**32 - 1)}


@dataclass(frozen=True, kw_only=True)
class FitConfig:
    """The settings of `fit`, which are also the flags of `dance fit`."""

    folders: tuple[str, ...]
    """A folder of images for each site; with an invitation, that of this site. A hub needs none."""
    out: str = "runs/fit"
    """Folder of the run; at a site, of its checkpoints. A run that is there resumes."""
    invitation: str | None = None
    """File from `dance invite`, for a hub or a site on its own machine."""
    steps: int = 1200
    """Training steps in all; raise it to continue a finished run."""
    image_size: int = 64
    """Pixels per side, from 32 to 256. Images are resized, and cropped to a square."""
    pad: bool = False
    """Pad images to a square instead."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in this machine's images of more than 8 bits; None: inferred."""
    labels: bool = False
    """Learn the classes that subfolders or a table give. Sites match them by name."""
    mirror: bool = False
    """Also train on mirrored images. Wrong where left and right differ, as in a chest."""
    turn: bool = False
    """Also train on mirrored images and their turns by right angles, as suits cells and tissue."""
    batch_size: int = 4
    """Images per site and step."""
    seed: int = 0
    """Seed of the weights, the noise and the batches. Results also depend on the links' timing."""
    device: str = "auto"
    """This machine's device: auto, cpu, cuda or cuda:N."""
    evaluate: bool = True
    """Hold images out, and score the generator by DINOv2. A site can turn that off for itself."""
    share_scores: bool = True
    """Tell the others the scores of this machine's sites."""

    def check(self) -> None:
        """Raises ValueError for an invalid setting."""
        for name, (least, most) in _LIMITS.items():
            value = getattr(self, name)
            if type(value) is not int or not least <= value <= most:
                raise ValueError(f"{name_flag(name)}: expected {least} to {most:,}, got {value!r}")
        black, white = self.image_range or (0, 1)
        if not -math.inf < black < white < math.inf:
            raise ValueError(f"--image-range: expected finite values, black below white, got {black} {white}")
        if self.invitation is None and not self.folders:
            raise ValueError("no images; give a folder for each site, as in: dance fit clinic-a clinic-b")
        if self.invitation is not None and len(self.folders) > 1:
            raise ValueError(f"--invitation: is for one site, got {len(self.folders)} folders; invite each")


def name_flag(setting: str) -> str:
    return "--" + setting.replace("_", "-")
