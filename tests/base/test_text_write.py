"""Names that people give, written through every output and read back by a parser of that output."""

from __future__ import annotations

import itertools
import json
import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")
pytest.importorskip("markdown_it")

from markdown_it import MarkdownIt

from dance.base.write_text import escape_invisible
from dance.gan.builtin.compare import report
from dance.gan.builtin.compare.command import print_table
from dance.gan.builtin.compare.contents import Contents, build_contents
from dance.gan.builtin.compare.folder import Finished
from dance.gan.builtin.compare.plan import parse_methods, plan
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


@pytest.fixture(scope="module")
def methods(tmp_path_factory: pytest.TempPathFactory) -> Any:
    path = tmp_path_factory.mktemp("methods") / "methods.json"
    path.write_text(json.dumps([{"algorithm": "ac-gan", "label": name} for name in NAMES]))
    return parse_methods([str(path)])


@pytest.fixture(scope="module")
def contents(methods: Any) -> Contents:
    runs = []
    for k, method in enumerate(methods):
        lines = tuple(
            {
                "round": r,
                "wall_s": r,
                "bytes_per_node": r * 1e6,
                "fid": 100.0 - r,
                "codecs": {"gossip": "sign"},
            }
            for r in (1, 2, 3)
        )
        config = RunConfig(simulate=True, data=f"photos/{NAMES[0]}|\udcff")
        run = Finished(
            label=method.label,
            seed=0,
            folder=Path("x"),
            config=replace(config, r1=float(k)),
            summary={"fid": 10.0 + k, "class_histogram": [0.5, 0.5]},
            lines=lines,
        )
        runs.append(run)
    return build_contents(runs, "dance compare 'a\nb ``` c'")


def test_distinct_labels_have_distinct_folders_on_any_system(methods: Any, tmp_path: Path) -> None:
    assert [method.label for method in methods] == list(NAMES)
    runs = plan(methods, (0,), RunConfig(simulate=True), tmp_path)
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


def test_html(contents: Contents, tmp_path: Path) -> None:
    report.write(contents, tmp_path)
    page = _Page()
    page.feed((tmp_path / "report.html").read_text(encoding="utf-8"))
    page.close()
    assert not {"onload"} & page.attributes
    cells = page.texts["td"]
    for name in NAMES:
        assert escape_invisible(name) in cells, name
        assert escape_invisible(name) in page.texts["b"], name
    assert not re.search("[\x00-\x08\x0b-\x1f\u202e]", (tmp_path / "report.html").read_text(encoding="utf-8"))
    labels = [row["label"] for row in json.loads((tmp_path / "compare.json").read_text())]
    assert labels == list(NAMES)


def test_markdown(contents: Contents, tmp_path: Path) -> None:
    parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])
    tokens = parser.parse(report.render_markdown(contents, tmp_path))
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
    assert code == contents.command + "\n"


def test_markdown_escapes_a_label_in_the_note(contents: Contents, tmp_path: Path) -> None:
    run = replace(contents.runs[0], label="<b>x</b>", summary={"collapsed": "all alike"})
    page = MarkdownIt("commonmark").render(report.render_markdown(build_contents([run], ""), tmp_path))
    assert "&lt;b&gt;x&lt;/b&gt;: all alike" in page


def test_tables_in_a_terminal(contents: Contents, capsys: pytest.CaptureFixture[str]) -> None:
    print_table(contents, Path("x"))
    shown = capsys.readouterr().out
    for name in NAMES:
        assert re.search(rf"^\s*{re.escape(escape_invisible(name))}\s+\d", shown, re.MULTILINE), name
