"""A site's network as one file, which PyTorch opens without dance."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path
from zipfile import ZipFile

import msgspec
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from torch import Tensor, nn

from dance.data.common.reading import reading
from dance.gan.common.trained import ABOUT, MAX_BATCH_SIZE, export_program
from dance.gan.learning.colours import Colours
from dance.gan.learning.exported import read_calls, read_part, read_weights
from dance.gan.styled.students import Student, Symmetry

_SIDES = (8, 1 << 15)  # of the images that a file takes


@dataclass(frozen=True)
class About:
    """The description within the file."""

    run: int
    site: str
    class_names: list[str]
    segments: bool
    image_shape: list[int]


class SiteModel(nn.Module):
    """Maps images in [-1, 1] to the student's logits, as a mean over their mirror images."""

    def __init__(self, colours: Colours, student: Student, symmetry: Symmetry, side: int) -> None:
        super().__init__()
        self.colours = colours
        self.student = student
        self._flips = symmetry.list_flips()
        self._side = side

    def forward(self, images: Tensor) -> Tensor:
        small = self.colours(F.interpolate(images, self._side, mode="bilinear", antialias=True))
        segments = self.student.segments
        votes = [self.student(small.flip(axes)).flip(axes if segments else ()) for axes in self._flips]
        logits = torch.stack(votes).mean(0)
        return F.interpolate(logits, images.shape[2:], mode="bilinear") if segments else logits


def save_model(model: SiteModel, about: About, path: Path) -> None:
    least, most = _SIDES
    sides = [torch.export.Dim(name, min=least, max=most) for name in ("height", "width")]
    shape = {0: torch.export.Dim("images", max=MAX_BATCH_SIZE), 2: sides[0], 3: sides[1]}
    # Unusual sizes keep torch.export from taking any of them for a constant.
    export_program(model, (torch.zeros(2, about.image_shape[0], 37, 41),), (shape,), asdict(about), path)


def load_model(path: Path) -> tuple[nn.Module, About]:
    """Builds the network anew from the file's weights. The file may be foreign, so its program never runs."""
    with reading(path, "choose another --out to train a network"), ZipFile(path) as archive:
        about = msgspec.json.decode(read_part(archive, f"/{ABOUT}"), type=About)
        flips = [call["dims"].get("as_ints") for call in read_calls(archive, "aten.flip.default")]
        symmetry = Symmetry(mirrors=[-1] in flips, turns=[-2] in flips)
        [resizing] = read_calls(archive, "aten._upsample_bilinear2d_aa.vec")
        side, _ = resizing["output_size"]["as_ints"]
        channels = about.image_shape[0]
        with torch.device("meta"):
            student = Student(channels, len(about.class_names), segments=about.segments)
            model = SiteModel(Colours(channels), student, symmetry, side)
        model.load_state_dict(read_weights(archive), assign=True)
    return model.requires_grad_(False).eval(), about
