"""What the pixels and tags of a site's files tell. Guesses and index share it, to decode files once."""

from __future__ import annotations

from collections.abc import Sequence

from dance.data.scans.survey import ScanSurvey
from dance.data.sites.layout import Layout
from dance.data.sites.mask_survey import MaskSurvey
from dance.data.sites.notes import Notes
from dance.data.sites.picture_survey import PictureSurvey


class SiteFiles:
    """``origin`` is the folder or the table, which messages name."""

    def __init__(self, origin: str, value_range: tuple[float, float] | None, layout: Layout) -> None:
        self.value_range = value_range
        self.layout = layout
        self.notes = Notes(origin)
        self.pictures = PictureSurvey(value_range, self.notes)
        self.scan_survey = ScanSurvey(self.notes)
        self.scans = self.scan_survey.scans
        self.masks = MaskSurvey(layout, self.notes, self.scans)

    def list_usual_numbers(self, path: str) -> Sequence[int]:
        """Returns the slices or pages that a row takes by default; none of a damaged file."""
        if path in self.scans:
            return self.scans[path].numbers
        return [page.number for page in self.pictures.pages.get(path, ())]
