"""The frame of all HTML pages. It escapes the control characters and the markup of all values."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from dance.base.charts import COLOURS
from dance.base.write_text import escape_invisible

if TYPE_CHECKING:
    from jinja2 import Template


@cache
def load_template(path: Path) -> Template:
    """Returns a template that may extend page.html.jinja, and import from parts.html.jinja."""
    import jinja2  # it is optional

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([path.parent, Path(__file__).parent]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_escape_control_characters,
    )
    return environment.get_template(path.name, globals={"palette": COLOURS})


def _escape_control_characters(value: object) -> object:
    """Filters every value that the template prints, unless it is marked as HTML already."""
    return value if hasattr(value, "__html__") else escape_invisible(value)
