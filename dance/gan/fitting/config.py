"""The flags of `dance fit`. Importing this module does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from dance.data.common.value_range import check_range
from dance.data.scans.slices import CT_WINDOW
from dance.data.sites.layout import FOLDER_OPTIONS, Layout
from dance.gan.common.settings import format_flag

HUB_SETTINGS = (
    *("steps", "image_size", "pad", "ct_window", "batch_size", "labels", "mirror", "turn", "seed"),
    *("evaluate", "masks", "share_generator"),
)
_LIMITS = {"steps": (1, 10**9), "image_size": (32, 256), "batch_size": (1, 256), "seed": (0, 2**32 - 1)}


@dataclass(frozen=True, kw_only=True)
class FitConfig(Layout):
    """The settings of `fit`, which are also the flags of `dance fit`. It includes those of `Layout`."""

    folders: tuple[str, ...]
    """A folder of images or a table for each site; with an invitation, this site's. A hub needs none."""
    out: str = "runs/fit"
    """Folder of the run; at a site, of its checkpoints. A run that is there resumes."""
    invitation: str | None = None
    """File from `dance invite`, for a hub or a site on its own machine."""
    dry_run: bool = False
    """Only read the folders, and write a page and an editable table of what would be trained on."""
    steps: int = 1200
    """Training steps in all; raise it to continue a finished run."""
    image_size: int = 64
    """Pixels per side, from 32 to 256. Images are resized, and cropped to a square."""
    pad: bool = False
    """Pad images to a square instead."""
    image_range: tuple[float, float] | None = None
    """Values of black and white in this machine's images of more than 8 bits; by default they
    follow from the images."""
    ct_window: tuple[float, float] = CT_WINDOW
    """Hounsfield units of black and white in DICOM and NIfTI files of CT, at all sites."""
    labels: bool = False
    """Learn the classes that subfolders or a table give. Sites match them by name. An invited site needs it
    too, since all sites learn the names."""
    masks: bool = False
    """Also give samples masks, from a segmenter at each site that has some. An invited site needs it too."""
    mirror: bool = False
    """Also train on mirrored images. Wrong where left and right differ, as in a chest."""
    turn: bool = False
    """Also train on mirrored images and their turns by right angles, as suits cells and tissue."""
    batch_size: int = 4
    """Images per site and step."""
    seed: int = 0
    """Seed of the weights and, unless sites are invited, of their batches. Results also depend on timing."""
    device: str = "auto"
    """This machine's device: auto, cpu, cuda or cuda:N."""
    evaluate: bool = True
    """Compute scores by DINOv2, on held-out images. A site can turn that off for itself."""
    share_scores: bool = True
    """Tell the others the scores of this machine's sites."""
    share_generator: bool = False
    """At the hub, send each invited site the generator and the report. At a site, give others its style."""
    new_images: bool = False
    """Resume a run although most of its images have been replaced, or a flag that read them is dropped."""
    start_from: str | None = None
    """At the hub, an earlier run whose generator a new one inherits. Sites and classes may come and go."""
    site_names: tuple[str, ...] = ()
    """Names of the sites, in the order of their folders; if not given, those of the folders."""
    class_names: tuple[str, ...] = ()
    """At the hub, the classes of a new run in the order of their numbers; if not given, as Datasets number
    them, or sorted."""

    help_groups: ClassVar[Mapping[str, tuple[str, ...]]] = {
        "what to learn": ("labels", "masks", "mirror", "turn", "image_size", "pad"),
        "training": ("batch_size", "seed", "evaluate", "start_from", "new_images"),
        "sites on other machines": ("invitation", "share_generator", "share_scores"),
        "scans and deep images": ("ct_window", "image_range", "modality", "channel"),
        "masks": ("structures", "binary_masks", "mask_background"),
        "odd folders, for which you can also edit the table of --dry-run": FOLDER_OPTIONS,
    }

    def check(self) -> None:
        """Raises ValueError for an invalid setting."""
        for name, (least, most) in _LIMITS.items():
            value = getattr(self, name)
            if type(value) is not int or not least <= value <= most:
                raise ValueError(f"{format_flag(name)}: expected {least} to {most:,}, got {value!r}")
        for name in ("image_range", "ct_window"):
            check_range(format_flag(name), getattr(self, name))
        super().check()
        names = self.site_names
        are_names = all(isinstance(name, str) and name.strip() for name in names)
        if names and not (are_names and len(set(names)) == len(names) == len(self.folders)):
            raise ValueError(f"--site-names: expected a different name for each folder, got {names!r:.200}")
        if self.names_classes and not self.labels:
            raise ValueError("--label-column and --label-level need --labels; add it")
        if self.class_names and not self.labels:
            raise ValueError("--class-names needs --labels; add it")
        if self.dry_run and not self.folders:
            raise ValueError("--dry-run: give the folder to read, as in: dance fit clinic-a --dry-run")
        if self.invitation is None and not self.folders:
            raise ValueError("no images; give a folder for each site, as in: dance fit clinic-a clinic-b")
        if self.invitation is not None and len(self.folders) > 1:
            raise ValueError(f"--invitation: is for one site, got {len(self.folders)} folders; invite each")
