"""The page of a check. It shows real images, and so stays at the site."""

from __future__ import annotations

import base64
import os
from dataclasses import dataclass
from pathlib import Path

from PIL import Image
from torch import Tensor

from dance.base.files import seal
from dance.data.sites.layout import locate_site
from dance.gan.clearing.near_copies import NearCopies
from dance.gan.clearing.real_images import RealImages
from dance.gan.clearing.verdict import Verdict
from dance.gan.clearing.views import Samples
from dance.gan.common.page import load_template
from dance.gan.common.pictures import png_of
from dance.gan.scores.copies import list_turns
from dance.gan.styled.students import to_bytes

_MAX_PAIRS = 48  # of copies, and of other samples


@dataclass(frozen=True)
class _Pair:
    sample: str  # a PNG file in base64
    real: str
    sample_file: str
    real_file: str
    likeness: float
    isolation: float


def render_page(
    verdict: Verdict, copies: NearCopies, samples: Samples, real: RealImages, folder: str
) -> bytes:
    def make_pair(row: int) -> _Pair:
        real_row = int(copies.matches.rows[row])
        page = real.images[real_row].page
        [sample] = list_turns(samples.read(row)[None])[int(copies.matches.turns[row])]
        real_file = os.path.relpath(page.path, locate_site(folder)) + (
            f", {page.number + 1}" if page.number else ""
        )
        pictures = _encode(sample), _encode(real.dataset[real_row][0])
        figures = float(copies.matches.likeness[row]), float(copies.matches.isolation[row])
        return _Pair(*pictures, samples.names[row], real_file, *figures)

    order = copies.matches.isolation.argsort()
    are_copies = copies.are_copies[order]
    page = load_template(Path(__file__).with_name("pairs.html.jinja")).render(
        title=f"dance check: {samples.root.resolve().name} at {verdict.site}",
        lead="This page shows real images. Keep it at the site, and send only the verdict.",
        verdict=verdict,
        limits=copies.limits,
        copies=[make_pair(row) for row in order[are_copies][:_MAX_PAIRS].tolist()],
        others=[make_pair(row) for row in order[~are_copies][:_MAX_PAIRS].tolist()],
    )
    return seal(page.encode())


def _encode(image: Tensor) -> str:
    picture = Image.fromarray(to_bytes(image).permute(1, 2, 0).contiguous().numpy())
    return base64.b64encode(png_of(picture)).decode()
