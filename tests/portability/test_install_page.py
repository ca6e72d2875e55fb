"""docs/index.md lists what can be installed."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_table_of_extras_names_every_extra():
    section = (ROOT / "pyproject.toml").read_text().partition("[project.optional-dependencies]")[2]
    extras = set(re.findall(r"^([\w-]+) = \[", section.partition("\n[")[0], re.MULTILINE))
    table = (ROOT / "docs" / "index.md").read_text().partition("### Extras")[2].partition("\n#")[0]
    assert "torch" in extras
    assert extras - set(re.findall(r"`([\w-]+)`", table)) == set()
