"""Reads the examples of docstrings, so that tests run them as the reference prints them."""

from __future__ import annotations

import inspect
import re
import textwrap


def list_examples(documented: object) -> list[str]:
    """Returns the indented blocks of a docstring that follow a colon and an empty line."""
    text = f"{inspect.getdoc(documented)}\n"
    blocks = re.findall(r":\n\n((?:    .*\n|\n(?=    ))+)", text)
    return [textwrap.dedent(block) for block in blocks]
