"""The programs of a release's manual and examples, and the names and flags that they show.

`make freeze` replaces these files in manual/ with those of the release:

    sources.tar.xz    examples/, and the whole programs of the pages in pages/
    programs.json     how to start each of them, with few steps
    names.txt         the names, and the commands with their flags
    breaks.toml       what later changes have broken on purpose; a release empties it
"""

from __future__ import annotations

import io
import json
import os
import pkgutil
import re
import runpy
import shlex
import shutil
import string
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import asdict, dataclass
from functools import cache, partial
from pathlib import Path

from released import archives
from released.launching import launch

from dance import cli

FOLDER = Path(__file__).with_name("manual")


@dataclass(frozen=True)
class Program:
    """Commands that follow each other in one folder. Each is the path of a script and its arguments.

    Attributes:
        ranks: With more than one, each command runs as under torchrun.
        is_long: Whether it takes more than about ten seconds.
        needs_gpt2: Whether it loads distilgpt2, for which a tiny model stands in.
        spawns: Whether it starts processes from its own file, and so needs a new interpreter.
    """

    commands: list[str]
    ranks: int = 1
    is_long: bool = False
    needs_gpt2: bool = False
    spawns: bool = False


@dataclass(frozen=True)
class Break:
    """A program or a name of the last release that fails on purpose; see breaks.toml."""

    of: str
    changelog: str
    upgrade: Sequence[Sequence[str]] = ()


EXAMPLES = {
    "all_reduce_by_hand": Program(["--numel 10003"], spawns=True),
    "dcgan_sites": Program(["--epochs 1"], 3),
    "ddp_cnn": Program(["--steps 4"], 2),
    "demo": Program(["--epochs 2"], is_long=True, spawns=True),
    "digits_as_png": Program(["photos"]),
    "elastic_ddp": Program(["--epochs 1"], 2),
    "elastic_local_sgd": Program(["--rounds 2 --every 4"], 2),
    "elastic_lowrank": Program(["--steps 8"], 2),
    "elastic_training": Program(["--steps 6 --every 3"], 2),
    "exchange_ring": Program([""]),
    "follow_weights": Program(["--steps 2"], 2, needs_gpt2=True),
    "fsdp_mlp": Program(["--steps 4"], 2),
    "gan_accelerate": Program([""], 2, is_long=True),
    "gan_lightning": Program([""], 2, is_long=True),
    "gan_two_ddp": Program(["--steps 4"], 2),
    "gossip_classifier": Program(["--steps 6"], 3),
    "local_sgd_mlp": Program(["--every 4 --steps 10"], 2),
    "plain_ac_gan": Program([""]),
    "points_sites": Program([""], 3),
    "serve_weights": Program(["train weights", "serve weights"]),
    "table_sites": Program([""], 3, is_long=True),
    "trainer_gpt2": Program(["--steps 6"], 2, needs_gpt2=True),
    "translation_sites": Program([""], 3, is_long=True),
    "which_codec": Program([""]),
}
"""Today's examples, whose commands here have only the arguments."""

PAGES = {
    "readme_gan": ("README.md", "dance.gan.attach", 3),
    "readme_reduce": ("README.md", "dd.all_reduce", 2),
    "attach": ("docs/other_models.md", "DistributedSampler", 2),
    "package_ddp": ("PACKAGE.md", "dance.attach", 2),
    "package_gan": ("PACKAGE.md", "dance.gan.attach", 3),
    "quickstart": ("docs/index.md", "init_process_group", 2),
    "ac_gan": ("docs/ac_gan.md", "--nproc-per-node", 3),
    "saving": ("docs/other_models.md", "saved.resume()", 2),
    "local_sgd": ("docs/other_methods.md", "import LocalSGD", 2),
    "hook": ("docs/other_methods.md", "dance.ddp.attach", 2),
    "gossip": ("docs/other_methods.md", "dance.ChocoGossip(", 4),
    "probe": ("docs/bandwidth.md", "dd.probe()", 2),
    "policy": ("docs/bandwidth.md", "auto.believe", 1),
    "meter": ("docs/bandwidth.md", "meter.observe", 1),
    "encode": ("docs/collectives.md", "encode_feedback", 1),
    "publish": ("docs/patches.md", "import Follower, Publisher", 1),
    "diff": ("docs/patches.md", "import apply, diff", 1),
    "run": ("docs/train.md", "result.bytes_sent", 1),
}
"""Today's whole programs in the manual: the page, words that only its block contains, and the ranks."""
_SHORTER = ("rounds=300", "rounds=4")  # the only edit of those blocks
_SCRIPT_VARIABLES: dict[str, object] = {}
_SHOWN = ("README.md", "PACKAGE.md", "docs/**/*.md", "csrc/spec/*.md", "docs/*.ipynb", "examples/*.py")


def read_page_scripts(root: Path) -> dict[str, str]:
    scripts = {}
    for name, (page, words, _) in PAGES.items():
        blocks = re.findall(r"^```python\n(.*?)^```", (root / page).read_text(), re.DOTALL | re.MULTILINE)
        matches = [block for block in blocks if words in block]
        if len(matches) != 1:
            raise ValueError(f"{page}: {len(matches)} blocks contain {words!r}; correct PAGES of manual.py")
        scripts[name] = matches[0].replace(*_SHORTER)
    return scripts


def is_offered(name: str) -> bool:
    """Whether the installed dance has a name such as "dance.ddp.attach", or "dance fit --labels"."""
    if " " in name:
        command, _, flag = name.partition(" --")
        words = _read_help(command)
        return bool(words) and (not flag or f"--{flag}" in words)
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


@cache
def _read_help(command: str) -> set[str]:
    """Returns the words of a command's help, and none if there is no such command."""
    text = io.StringIO()
    with redirect_stdout(text), redirect_stderr(io.StringIO()), suppress(SystemExit):
        cli.main([*command.split()[1:], "--help", "all"])
    return set(re.findall(r"[\w.-]*\w", text.getvalue())) if f"usage: {command}" in text.getvalue() else set()


def _match_names(text: str) -> Iterator[str]:
    """Yields what looks like a name, a command or a flag of dance."""
    yield from re.findall(r"\bdance(?:\.[a-zA-Z]\w*)+", re.sub(r"\bdd\.", "dance.distributed.", text))
    for module, names in re.findall(r"from (dance[\w.]*) import ([\w, ]+)", text):
        yield from (f"{module}.{name.split()[0]}" for name in names.split(","))
    for command, rest in re.findall(
        r"\b(dance (?:data |by-hand |calibrate (?=gan))?[a-z-]+)([^`#\n]*)", text
    ):
        yield command
        yield from (f"{command} {flag}" for flag in re.findall(r"(?<= )--[\w.-]*\w", rest))


def find_names(root: Path) -> list[str]:
    """Returns what the pages and examples show in full, and the earlier names whose last word they show."""
    paths = [path for pattern in _SHOWN for path in root.glob(pattern)]
    text = "\n".join(path.read_text() for path in paths).replace("\\\n", " ")
    words = set(re.findall(r"\w+", text))
    earlier_names = {name for name in read_names() if name.rpartition(".")[2] in words}
    return sorted(filter(is_offered, earlier_names | set(_match_names(text))))


def write(root: Path) -> None:
    """Replaces manual/ with the programs and names of the tree in ``root``, which is the installed one."""
    programs = {}
    for name, program in EXAMPLES.items():
        commands = [f"examples/{name}.py {arguments}".strip() for arguments in program.commands]
        programs[f"examples/{name}.py"] = asdict(program) | {"commands": commands}
    with tempfile.TemporaryDirectory() as sources:
        shutil.copytree(root / "examples", Path(sources, "examples"))
        Path(sources, "pages").mkdir()
        for name, text in read_page_scripts(root).items():
            script = f"pages/{name}.py"
            Path(sources, script).write_text(text)
            programs[script] = asdict(Program([script], PAGES[name][2]))
        archives.pack(Path(sources), FOLDER / "sources.tar.xz")
    lines = [f"{json.dumps(script)}: {json.dumps(fields)}" for script, fields in programs.items()]
    (FOLDER / "programs.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
    (FOLDER / "names.txt").write_text("\n".join(find_names(root)) + "\n")
    breaks = FOLDER / "breaks.toml"
    breaks.write_text(breaks.read_text().partition("\n[[break]]")[0])


def read_names() -> list[str]:
    return (FOLDER / "names.txt").read_text().splitlines()


def read_programs() -> dict[str, Program]:
    entries = json.loads((FOLDER / "programs.json").read_text())
    return {script: Program(**fields) for script, fields in entries.items()}


def read_breaks() -> list[Break]:
    return [
        Break(**fields) for fields in tomllib.loads((FOLDER / "breaks.toml").read_text()).get("break", [])
    ]


def run(program: Program, sources: Path, folder: Path) -> None:
    """Runs a program of the unpacked ``sources`` in ``folder``. Raises AssertionError if it fails."""
    if program.needs_gpt2:
        launch(_write_gpt2, folder)
    for command in program.commands:
        script, *arguments = shlex.split(command)
        function = partial(_run_script, [str(sources / script), *arguments], spawns=program.spawns)
        launch(function, folder, program.ranks, "torchrun" if program.ranks > 1 else "python")


def _run_script(words: list[str], *, spawns: bool) -> None:
    if spawns:
        os.execv(sys.executable, [sys.executable, *words])
    sys.argv = words
    sys.path.insert(0, os.path.dirname(words[0]))
    # As in the interpreter, the script's variables outlive the exit handlers. Freeing DDP right after its
    # last call can join a thread of gloo that waits for the GIL.
    _SCRIPT_VARIABLES.update(runpy.run_path(words[0], run_name="__main__"))


def _write_gpt2() -> None:
    """Writes a tiny model into the folder in which `from_pretrained` looks before it downloads."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    folder = "distilbert/distilgpt2"
    vocabulary = {word: index for index, word in enumerate(["unknown", "the", "of", *string.punctuation])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="unknown"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    config = GPT2Config(vocab_size=len(vocabulary), n_positions=96, n_embd=32, n_layer=1, n_head=2)
    GPT2LMHeadModel(config).save_pretrained(folder)
