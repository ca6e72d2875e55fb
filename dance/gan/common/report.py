"""The report of `dance fit`, `dance train` and `dance compare`: each lists the sections of its `Page`.

All texts are escaped here, so they may come from the user or from a site.
"""

from __future__ import annotations

import base64
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from os.path import relpath
from pathlib import Path

from dance.base.files import explain_write_errors, is_edited, locate_earlier, seal, write_file
from dance.base.transcript import say
from dance.base.write_text import escape_markdown, format_code_block, path_to_url
from dance.gan.common.page import load_template
from dance.gan.common.settings import PRIVATE

PAGE = "report.html"
PICTURE = "samples.png"


@dataclass(frozen=True)
class Section:
    title: str
    notes: Sequence[str] = ()
    table: Sequence[Sequence[str]] = ()  # The first row is the header.
    pictures: Mapping[str, Path | bytes] = field(default_factory=dict)  # PNG files, by their captions
    chart: bytes = b""  # an SVG file
    code: str = ""


@dataclass(frozen=True)
class Page:
    """A row of a table that begins with one of the ``names`` gets the colour of that curve."""

    title: str
    lead: str
    sections: Sequence[Section]
    failures: Sequence[str] = ()
    warnings: Sequence[str] = ()
    names: Sequence[str] = ()

    def write(self, run: Path) -> None:
        """Writes report.html, which needs no other file."""
        template = load_template(Path(__file__).with_name("report.html.jinja"))
        text = template.render(title=self.title, lead=self.lead, page=self, encode=_encode)
        renew_file(run / PAGE, text.encode(), run)

    def to_markdown(self, folder: Path) -> str:
        """Returns a file for ``folder``, which links to those pictures that are files."""
        blocks = [f"# {escape_markdown(self.title)}"]
        blocks += map(escape_markdown, (self.lead, *self.failures, *self.warnings))
        for section in self.sections:
            blocks += [f"## {escape_markdown(section.title)}", *map(escape_markdown, section.notes)]
            if section.table:
                header, *rows = ([escape_markdown(cell) for cell in row] for row in section.table)
                rule = [":--"] + ["--:"] * (len(header) - 1)
                blocks.append("\n".join(f"| {' | '.join(row)} |" for row in (header, rule, *rows)))
            for caption, picture in section.pictures.items():
                if isinstance(picture, Path):
                    url = path_to_url(relpath(picture, folder))
                    blocks += [escape_markdown(caption), f"![{escape_markdown(section.title)}]({url})"]
            if section.code:
                blocks.append(format_code_block(section.code))
        return "\n\n".join(blocks) + "\n"


def _encode(picture: Path | bytes) -> str:
    return base64.b64encode(picture.read_bytes() if isinstance(picture, Path) else picture).decode()


def renew_file(path: Path, data: bytes | None, run: Path) -> None:
    """Replaces or removes a run's picture or page. An edited one may show copies, and is kept in private."""
    with explain_write_errors(path):
        if is_edited(path):
            (run / PRIVATE).mkdir(0o700, exist_ok=True)
            kept_path = shutil.move(path, locate_earlier(run / PRIVATE / path.name))
            say(f"kept the earlier {path} as {kept_path}")
        if data is None:
            path.unlink(missing_ok=True)
        else:
            write_file(path, seal(data))
