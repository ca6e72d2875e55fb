"""Sphinx configuration of the manual (`make docs`).

The source folder is the root of the repository, so a relative link works both in the site and in a browser
of source code. The Python and command-line references are written to docs/generated at each build.
"""

from __future__ import annotations

import importlib
import io
import re
import textwrap
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

import dance
from dance import cli

project = "dance"
release = dance.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
root_doc = "docs/index"
include_patterns = [
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "tests/README.md",
    "docs/**",
    "csrc/spec/*.md",
    "benchmarks/*.md",
    "benchmarks/lowrank/*.md",
    "benchmarks/results/*.md",
]
exclude_patterns = [".*", "build", "dist", "runs"]
default_role = "py:obj"
highlight_language = "text"
smartquotes = False
myst_heading_anchors = 4
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_inherit_docstrings = False
napoleon_numpy_docstring = False
napoleon_use_rtype = False
toc_object_entries_show_parents = "hide"
html_theme = "furo"
html_title = f"dance {release}"
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_copyright = False

ROOT = Path(__file__).parents[1]
GENERATED = ROOT / "docs" / "generated"
MODULES = [
    "dance",
    "dance.codecs",
    "dance.distributed",
    "dance.distributed.exchange",
    "dance.distributed.members",
    "dance.ddp",
    "dance.fsdp",
    "dance.synchronous",
    "dance.local_sgd",
    "dance.gossip",
    "dance.elastic",
    "dance.integrations",
    "dance.patches",
    "dance.policy",
    "dance.plan",
    "dance.topology",
    "dance.bandwidth",
    "dance.bench",
    "dance.data",
    "dance.gan",
    "dance.gan.styled",
    "dance.gan.by_hand",
    "dance.gan.models",
    "dance.errors",
]
# Names that need torch, and so are not in the `__all__` of a module that does without it.
LAZY_NAMES = {"dance": ["attach"]}
# Scripts that the page of a module shows before its members.
EXAMPLES = {"dance.distributed.exchange": "exchange_ring.py", "dance.elastic": "elastic_training.py"}
# Classes whose other methods serve the package itself.
STATE = "state_dict, full_state_dict, load_state_dict, all_ranks, forget_step"
METHODS = {
    "ErrorFeedback": "encode, residual, velocity, begin_step, forget_step, state_dict, load_state_dict",
    "Packet": "dtype, payload, nbytes, indices, check_finite, header, to_bytes, from_bytes, from_parts",
    "CompressionState": f"codec, stats, rescale, close, {STATE}",
    "ElasticRun": (
        "epochs, enumerate, batches, steps, begin_step, end_step, register, no_sync, skip_batch, mean, step, "
        "steps_done, nodes, weight, stats, close, state_dict, load_state_dict"
    ),
    "LocalSGD": f"step, sync, stats, add_optimizer, done, in_sync, members, nodes, close, rejoin, {STATE}",
    "dance.fsdp.Compression": f"stats, detach, close, {STATE}",
    "CallStats": "found_nonfinite, check_finite",
    "Expected": "check",
    "ProcessGroupExchange": "deliver, any",
    "SimulatedExchange": "deliver, any",
}


def heading(text: str, line: str = "=") -> str:
    return f"{text}\n{line * len(text)}\n\n"


def module_page(name: str, seen: dict[int, str]) -> str:
    """Returns the page of a module; ``seen`` has the names under which objects are already documented."""
    module = importlib.import_module(name)
    page = heading(name) + f".. automodule:: {name}\n\n"
    if name in EXAMPLES:
        page += f".. literalinclude:: /examples/{EXAMPLES[name]}\n   :language: python\n\n"
    own = [key for key, value in vars(module).items() if getattr(value, "__module__", None) == name]
    for key in [*LAZY_NAMES.get(name, ()), *getattr(module, "__all__", own)]:
        value = getattr(module, key)
        if key.startswith("_") or not callable(value) or not value.__module__.startswith("dance"):
            continue
        if id(value) in seen:
            page += f".. py:data:: {key}\n\n   Alias of `{seen[id(value)]}`.\n\n"
            continue
        seen[id(value)] = f"{name}.{key}"
        if not isinstance(value, type):
            page += f".. autofunction:: {key}\n\n"
        elif methods := METHODS.get(f"{name}.{key}", METHODS.get(key)):
            page += f".. autoclass:: {key}\n   :members: {methods}\n\n"
        else:
            page += f".. autoclass:: {key}\n   :members:\n\n"
    return page


def helps(*words: str) -> Iterator[tuple[str, str]]:
    """Yields a command and its help, and then those of its subcommands."""
    with redirect_stdout(io.StringIO()) as printed, suppress(SystemExit):
        cli.main([*words, "--help", "all"])
    text = printed.getvalue()
    yield " ".join(["dance", *words]), text
    listed = text.partition("\nexamples:")[0] if " COMMAND " in text.partition("\n")[0] else ""
    for word in ["gan"] if words == ("calibrate",) else re.findall(r"^  (\S+)", listed, re.MULTILINE):
        yield from helps(*words, word)


def generate(app: Any) -> None:
    seen: dict[int, str] = {}
    pages = {name: module_page(name, seen) for name in MODULES}
    entries = "".join(f"   {name}\n" for name in MODULES)
    pages["api"] = heading("Python API") + f".. toctree::\n   :maxdepth: 1\n\n{entries}"
    pages["cli"] = heading("Command line") + "".join(
        f"{heading(command, '-')}::\n\n{textwrap.indent(text, '   ')}\n" for command, text in helps()
    )
    GENERATED.mkdir(exist_ok=True)
    for path in GENERATED.glob("*.rst"):
        if path.stem not in pages:
            path.unlink()
    for name, text in pages.items():
        path = GENERATED / f"{name}.rst"
        if not path.exists() or path.read_text() != text:
            path.write_text(text)


def adapt(app: Any, docname: str, source: list[str]) -> None:
    """Turns links to folders into text, sends those to the README to the start page, and hides tables of
    benchmarks from the navigation."""

    def link(match: re.Match[str]) -> str:
        target = ((ROOT / docname).parent / match[2]).resolve()
        if target == ROOT / "README.md":
            return f"[{match[1]}](/{root_doc}.md)"
        return match[1] if target.is_dir() else match[0]

    source[0] = re.sub(r"\[([^\]\[]+)\]\(([\w./-]+)(#[\w-]*)?\)", link, source[0])
    if docname.startswith("benchmarks/results/"):
        source[0] = f"---\norphan: true\n---\n{source[0]}"


def plain_docstring(app: Any, what: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    """Lets docstrings be plain text: indented paragraphs are code, and | and * are no markup."""
    text = "\n".join([*lines, ""])
    if what == "module":  # the rest describes its files, for developers
        text = text.partition("\n\n")[0] + "\n"
    text = re.sub(r"^Alias for field number \d+", "", text)  # the docstring of a named tuple's field
    text = re.sub(r"^(\S.*(?<!::)\n\n)(?=    \S)", r"\1::\n\n", text, flags=re.MULTILINE)
    section = re.compile(r"^(?:Args|Returns|Raises):\n(?: .*\n)+", re.MULTILINE)
    text = section.sub(lambda found: escaped(found[0], r"^ +\*+"), text)  # napoleon knows *args
    if what in ("attribute", "data", "property") and ":" in text.partition("\n")[0]:
        text = f": {text}"  # napoleon takes whatever precedes the first colon for a type
    lines[:] = escaped(text, r"^ .*").split("\n")


def escaped(text: str, kept: str) -> str:
    """Returns the text with | and * escaped, except in backticks and in matches of ``kept``."""
    marks = re.compile(rf"(?s:``.*?``|`.*?`)|{kept}|([|*])", re.MULTILINE)
    return marks.sub(lambda found: f"\\{found[1]}" if found[1] else found[0], text)


def redirect(app: Any, error: Exception | None) -> None:
    page = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
    (Path(app.outdir) / "index.html").write_text(page)


def setup(app: Any) -> None:
    app.connect("builder-inited", generate)
    app.connect("source-read", adapt)
    app.connect("autodoc-process-docstring", plain_docstring, priority=400)  # before napoleon
    app.connect("build-finished", redirect)
