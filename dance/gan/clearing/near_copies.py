"""The test for copies on all samples and all real images, with planted copies as its control."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name
from PIL import Image
from torch import Tensor

from dance.data.common.reading import thin_out
from dance.gan.clearing.details import Matches, extract_details, group_repeats, match_details
from dance.gan.scores.copies import MIN_RELIABLE_IMAGES, list_turns
from dance.gan.styled.students import from_bytes, to_bytes

_DUPLICATE_ISOLATION = 0.45
_LEAST_LIKENESS = 0.64  # below this, a sample is not isolated even from unrelated images
_CERTAIN_LIKENESS = 0.995
_CHANCE_SHARE = 0.01  # of the images of other patients, which may count as copies
_PATIENT_STEP = 5
_CONTROL_IMAGES = 200
_MAX_SHIFT = 1 / 12  # of the side
_STAIN_SPREAD = 0.15
_JPEG_QUALITY = 75


@dataclass(frozen=True)
class Limits:
    """A copy is isolated or, since neighbouring slices may hide that, very like a real image."""

    isolation: float = 0.6
    likeness: float = 0.92

    def mark(self, matches: Matches) -> Tensor:
        return (matches.isolation < self.isolation) | (matches.likeness > self.likeness)


@dataclass(frozen=True)
class NearCopies:
    matches: Matches  # of each sample
    limits: Limits
    num_planted: int
    num_planted_found: int

    @property
    def are_copies(self) -> Tensor:
        return self.limits.mark(self.matches)


def find_near_copies(
    samples: Tensor, real: Tensor, patients: Sequence[str], read_real: Callable[[int], Tensor]
) -> NearCopies:
    """Takes the details of both sets, and the patient and the reader of each real image."""
    limits = _adapt_limits(real, patients)
    rng = torch.Generator().manual_seed(0)
    planted = torch.stack([disguise(read_real(x), rng) for x in thin_out(range(len(real)), _CONTROL_IMAGES)])
    are_found = limits.mark(_match_distinct(extract_details(planted), real, "looking for planted copies"))
    matches = _match_distinct(samples, real, "looking for copies")
    return NearCopies(matches, limits, len(planted), int(are_found.sum()))


def _match_distinct(queries: Tensor, real: Tensor, title: str) -> Matches:
    """The repeats of a real image count once, or they would hide the isolation of its copies."""
    matches = match_details(queries, real, title)
    may_hide = (matches.likeness > _LEAST_LIKENESS) & (matches.isolation > _DUPLICATE_ISOLATION)
    groups = group_repeats(real, matches.rows[may_hide])
    are_hidden = may_hide & (groups.bincount(minlength=len(real))[groups[matches.rows]] > 1)
    if are_hidden.any() and len(distinct_rows := torch.unique(groups)) > 1:
        isolation = match_details(queries[are_hidden], real[distinct_rows], title).isolation
        matches.isolation[are_hidden] = torch.minimum(matches.isolation[are_hidden], isolation)
    return matches


def _adapt_limits(real: Tensor, patients: Sequence[str]) -> Limits:
    """Demands closer copies of simple images, such as digits, which are like other patients' by chance."""
    some_patients = set(sorted(set(patients))[::_PATIENT_STEP])
    is_query = torch.tensor([patient in some_patients for patient in patients])
    rows = torch.tensor(thin_out(is_query.nonzero()[:, 0].tolist(), _CONTROL_IMAGES))
    groups = group_repeats(real, rows)
    is_key = ~is_query & ~torch.isin(groups, groups[rows])  # a repeat is no other patient's image
    if int(is_key.sum()) < MIN_RELIABLE_IMAGES:
        return Limits()
    matches = _match_distinct(real[torch.unique(groups[rows])], real[is_key], "comparing patients")
    are_others = matches.isolation > _DUPLICATE_ISOLATION
    if not are_others.any():
        return Limits()
    isolation = float(matches.isolation[are_others].quantile(_CHANCE_SHARE))
    likeness = float(matches.likeness[are_others].quantile(1 - _CHANCE_SHARE))
    return Limits(min(Limits.isolation, isolation), min(max(Limits.likeness, likeness), _CERTAIN_LIKENESS))


def disguise(image: Tensor, rng: torch.Generator) -> Tensor:
    """Returns the image (3, side, side) shifted, turned, recoloured, and saved as a JPEG."""
    side = image.shape[1]
    margin = round(_MAX_SHIFT * side)
    top, left = torch.randint(2 * margin + 1, (2,), generator=rng).tolist()
    shifted = F.pad(image[None], [margin] * 4, value=-1)[:, :, top : top + side, left : left + side]
    turns = list_turns(shifted)
    [turned] = turns[int(torch.randint(len(turns), (), generator=rng))]
    gain, offset = _STAIN_SPREAD * torch.randn(2, 3, 1, 1, generator=rng)
    pixels = to_bytes(turned * gain.exp() + offset).permute(1, 2, 0).contiguous()
    buffer = io.BytesIO()
    Image.fromarray(pixels.numpy()).save(buffer, "JPEG", quality=_JPEG_QUALITY)
    return from_bytes(torch.from_numpy(np.array(Image.open(buffer)))).permute(2, 0, 1)
