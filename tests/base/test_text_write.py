"""Names that people give, written through every output and read back by a parser of that output."""

from __future__ import annotations

import itertools
import json
import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")
pytest.importorskip("markdown_it")

from markdown_it import MarkdownIt

from dance.base.write_text import escape_invisible
from dance.gan.builtin.compare.command import CompareConfig, plan_runs
from dance.gan.builtin.compare.folder import Finished
from dance.gan.builtin.compare.report import write_report
from dance.gan.builtin.config import RunConfig

NAMES = (
    "<b>x</b>",
    "</script><script>",
    "=1+1",
    "[red]",
    "[/]",
    "--out",
    "a|b",
    "a/b",
    "A/B",
    "..",
    "CON",
    "two\nlines",
    "a\ttab",
    "\x1b[31mred\x1b[0m",
    "\U0001f642",
    "\U0001f643",
    ":smile:",
    "\u05d0\u05d1 \u202eabc",
    "`code` **bold** _it_ ~~no~~",
    "$x_1$",
    "&amp; &lt;",
    '"onload="alert(1)',
    "C:\\new\\",
    "![x](y)",
    "1. - x",
    "data",
    "x" * 300,
    "x" * 299 + "y",
)


COMMAND = "dance compare 'a\nb ``` c'"


def make_runs() -> list[Finished]:
    lines = [{"wall_s": r, "bytes_per_node": r * 1e6, "fid": 100.0 - r} for r in (1, 2, 3)]
    config = RunConfig(data=f"photos/{NAMES[0]}|\udcff")
    return [
        Finished(
            name, Path("x"), replace(config, r1=float(k)), {"fid": 10.0 + k, "collapsed": "alike"}, lines
        )
        for k, name in enumerate(NAMES)
    ]


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("report")
    write_report(make_runs(), COMMAND, folder)
    return folder


def test_distinct_labels_have_distinct_folders_on_any_system(tmp_path: Path) -> None:
    path = tmp_path / "methods.json"
    path.write_text(json.dumps([{"algorithm": "ac-gan", "label": name} for name in NAMES]))
    config = CompareConfig(methods=(str(path),), seeds=(0,), run=RunConfig(out=str(tmp_path)))
    labels, runs = zip(*plan_runs(config), strict=True)
    assert labels == NAMES
    for run in runs:
        run.folder.mkdir(parents=True)
        assert run.folder.parent.parent == tmp_path
    names = [run.folder.parent.name for run in runs]
    assert len({name.lower() for name in names}) == len(NAMES)
    assert not {"con", "..", ""} & set(names)
    # What a folder was called before names were told apart: the first method keeps it.
    assert names[NAMES.index("a|b")] == "a-b"


class _Page(HTMLParser):
    """The elements of a page with attributes that are not its own, and the texts of cells and titles."""

    def __init__(self) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.attributes: set[str] = set()
        self.texts: dict[str, list[str]] = {}
        self._open: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.attributes |= {name for name, _ in attrs}
        self._open.append(tag)
        if tag in ("td", "title", "b"):
            self.texts.setdefault(tag, []).append("")

    def handle_endtag(self, tag: str) -> None:
        while self._open and self._open.pop() != tag:
            pass

    def handle_data(self, data: str) -> None:
        for tag in {"td", "title", "b"} & set(self._open):
            self.texts[tag][-1] += data


def test_html(report: Path) -> None:
    page = _Page()
    page.feed((report / "report.html").read_text(encoding="utf-8"))
    page.close()
    assert not {"onload"} & page.attributes
    cells = page.texts["td"]
    for name in NAMES:
        assert escape_invisible(name) in cells, name
    assert not re.search("[\x00-\x08\x0b-\x1f\u202e]", (report / "report.html").read_text(encoding="utf-8"))
    labels = [row["label"] for row in json.loads((report / "compare.json").read_text())]
    assert labels == list(NAMES)


def test_markdown(report: Path) -> None:
    parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    tokens = parser.parse((report / "report.md").read_text(encoding="utf-8"))
    rows: list[list[str]] = []
    for before, token in itertools.pairwise(tokens):
        if before.type == "tr_open":
            rows.append([])
        if before.type in ("td_open", "th_open"):
            assert all(
                child.type in ("text", "text_special", "strong_open", "strong_close")
                for child in token.children or []
            )
            rows[-1].append("".join(child.content for child in token.children or []))
    widths = {len(row) for row in rows[: 1 + len(NAMES)]}
    assert len(widths) == 1
    assert [row[0] for row in rows[1 : 1 + len(NAMES)]] == [escape_invisible(name) for name in NAMES]
    (code,) = [token.content for token in tokens if token.type == "fence"]
    assert code == COMMAND + "\n"


def test_markdown_escapes_a_label_in_the_note(report: Path) -> None:
    page = MarkdownIt("commonmark").render((report / "report.md").read_text(encoding="utf-8"))
    assert "&lt;b&gt;x&lt;/b&gt;, seed 0: alike" in page


def test_tables_in_a_terminal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_report(make_runs(), COMMAND, tmp_path)
    shown = capsys.readouterr().out
    for name in NAMES:
        assert re.search(rf"^\s*{re.escape(escape_invisible(name))}\s+\d", shown, re.MULTILINE), name
