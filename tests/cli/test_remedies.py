"""The remedies that messages give can be followed, in every command, and a refusal harms no file."""

from __future__ import annotations

import ast
import io
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import tiny_dino
from PIL import Image

import dance
from dance import cli
from dance.cli.commands import COMMANDS

pytestmark = [pytest.mark.medium, pytest.mark.usefixtures("one_thread")]

_TINY = "--d-nodes 2 --simulate --rounds 1 --evaluate-images 8 --batch-size 4 --out out"
TRAIN = f"train --data grey.npz {_TINY}"
ACGAN = f"{TRAIN} --algorithm ac-gan"
RESUME = f"train --resume run --conditional {_TINY} --rounds 2"
SUMMARY = "by-hand summary --name c --out c.summary"
PLAN = "by-hand plan a.summary b.summary --out plans"
COMPARE = f"compare --methods md-gan --seeds 0 --data grey.npz {_TINY}"

MISTAKES = [
    f"{TRAIN} --image-fit pad",
    f"{TRAIN} --attention",
    f"{TRAIN} --grow-rounds 2",
    f"{TRAIN} --model sngan --channels 4 --grow-rounds 2 --attention",
    f"{TRAIN} --mixture 2 --conditional",
    f"{TRAIN} --stragglers 0.1x5",
    f"{TRAIN} --conditional --num-classes 5",
    f"{TRAIN} --algorithm experts --conditional",
    f"{TRAIN} --algorithm experts --grow-rounds 2",
    f"{TRAIN} --algorithm md-gan --g-nodes 2",
    f"{TRAIN} --algorithm md-gan --epsilon 100",
    f"{TRAIN} --algorithm standalone --megabytes 1",
    f"{TRAIN} --algorithm standalone --codecs model=int8",
    f"{TRAIN} --discriminator own_networks:discriminator --d-norm spectral",
    f"{ACGAN} --layout data-parallel --g-nodes 2",
    f"{ACGAN} --acgan.feedback-weights ua --r1 0",
    f"{ACGAN} --acgan.feedback-weights ua --loss hinge",
    f"train --data uneven {_TINY}",
    f"train --data plain.npy --conditional {_TINY}",
    f"train --data plain.npy --flgan.weights fegan {_TINY}",
    f"train --data sites --partition folders {_TINY}",
    "train --data grey.npz --algorithm gaussians --megabytes 0.00001 --simulate --d-nodes 2 --out out",
    *(
        f"{RESUME} {flags}"
        for flags in ("--latent 3", "--data three.npz", "--data large.npz", "--data few.npz")
    ),
    f"{RESUME} --data uneven",
    f"{TRAIN} --resume nothing",
    f"{COMPARE} --attention",
    f"{COMPARE} --g-nodes 2",
    f"{SUMMARY} --data uneven",
    f"{SUMMARY} --data grey.npz --image-fit pad",
    f"{PLAN} --attention",
    "sample plain --classes 1 --out out",
    "diff old.safetensors new.safetensors --out grey.npz",
    "patch old.safetensors new.patch --out grey.npz",
]

_FLAG = r"--[a-z][\w.-]*\w"
_VALUE = r"(?!(?:or|and|to|for|with|the|in|if)\b)[\w.=:-]*\w"


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with data, two runs, and other files that the commands take."""
    from safetensors.numpy import save_file

    folder, random = tmp_path_factory.mktemp("remedies"), np.random.default_rng(0)
    images = random.integers(0, 256, (48, 8, 8), np.uint8)
    np.save(folder / "plain.npy", images)
    for name, own, classes in (
        ("grey", images, 2),
        ("three", images, 3),
        ("few", images[:4], 2),
        ("large", images.repeat(2, 1).repeat(2, 2), 2),
    ):
        np.savez(folder / f"{name}.npz", images=own, labels=np.arange(len(own)) % classes)
    for number, image in enumerate(images):
        for path in (folder / "uneven", folder / "sites" / f"node-{1 + number % 2}"):
            path.mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).resize((8 + number % 2,) * 2).save(path / f"{number}.png")
    for name, image in (("old", images[0]), ("new", images[1])):
        save_file({"weight": image.astype(np.float32)}, folder / f"{name}.safetensors")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr("dance.gan.builtin.run.export_run", lambda *_: None)
        patch.setattr("dance.gan.builtin.output.folder._load_classifier", lambda *_: None)
        for line in (
            f"{TRAIN} --conditional --out run",
            f"{TRAIN} --out plain",
            "diff old.safetensors new.safetensors --out new.patch",
            *(f"by-hand summary --data grey.npz --name {name} --out {name}.summary" for name in "ab"),
        ):
            assert cli.main(line.split()) == 0
    return folder


def without(words: list[str], flag: str) -> list[str]:
    """Returns the command line without a flag and its values."""
    assert flag in words, f"{flag} cannot be dropped from {shlex.join(words)}"
    start = words.index(flag)
    end = next((k for k in range(start + 1, len(words)) if words[k].startswith("--")), len(words))
    return words[:start] + words[end:]


def followed(words: list[str], message: str) -> Iterator[list[str]]:
    """Yields the command line as each of the message's alternatives changes it, if it names flags."""
    subject = re.search(_FLAG, message)
    verb = ""
    for remedy in re.split(rf",? or (?=add|use|drop|start|replace|give|{_FLAG})", message.partition("; ")[2]):
        changed = words
        for step in re.split(r",? and (?=add|use|drop|--)", remedy):
            found = re.search(
                r"\b(add|use|drop|start (?:a new run )?without|replace it with) (?=it\b|--)", step
            )
            if found is None and not step.startswith("--"):
                continue
            verb, rest = (found[1], step[found.end() :]) if found else (verb, step)
            if verb.startswith(("drop", "start")):
                flag = re.match(_FLAG, rest) or subject
                assert flag, f"there is no flag to drop: {message}"
                changed = without(changed, flag[0])
            elif verb and (given := re.match(rf"(?:{_FLAG}(?: (?!--){_VALUE})? ?)+", rest)):
                for flag in re.findall(_FLAG, given[0]):
                    changed = without(changed, flag) if flag in changed else changed
                changed = changed + given[0].split()
        if changed != words:
            yield changed


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda line: line.replace(_TINY, "").replace("  ", " "))
@pytest.mark.slow
@pytest.mark.sampled(4)
def test_every_remedy_leads_to_a_command_that_works(
    mistake: str,
    prepared: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr("dance.gan.builtin.run.export_run", lambda *_: None)  # these take seconds
    monkeypatch.setattr("dance.gan.builtin.output.folder._load_classifier", lambda *_: None)
    monkeypatch.setattr("dance.gan.builtin.output.pictures.sheets_png", lambda *_: b"")
    before, todo, count = contents(prepared), [[mistake.split()]], 0
    while todo:
        *earlier, words = todo.pop()
        count += 1
        monkeypatch.chdir(folder := shutil.copytree(prepared, tmp_path / str(count)))
        if cli.main(words) == 0:
            assert earlier, "this is no mistake"
            continue
        message = capsys.readouterr().err.strip().splitlines()[-1]
        assert all((folder / path.relative_to(prepared)).read_bytes() == old for path, old in before.items())
        # A remedy may uncover another mistake, but must not lead back, or on and on.
        remedies = [*followed(words, message)]
        assert remedies, f"{shlex.join(words)}: {message}"
        assert len(earlier) < 4, f"{shlex.join(words)}: {message}"
        assert not any(sorted(each) in map(sorted, earlier) for each in remedies), message
        todo += [[*earlier, words, each] for each in remedies]


INVITE = "invite hub.example:4000"
BENCH = "bench --codec int8 --numel 4Ki --repetitions 1"
JUDGE = "--count 16 --network dinov2-small"
# Remedies that take a value, or are another command: the mistake, what its message says, and ways to obey.
IN_WORDS = [
    (f"{INVITE} b", "`dance invite hub.invitation NAME`", ["invite hub.invitation b", f"{INVITE} b --out o"]),
    (
        "invite hub.invitation a",
        "or --withdraw it",
        ["invite hub.invitation b", "invite hub.invitation a --withdraw a"],
    ),
    ("data fetch digits", "use it as --data digits", [f"train --data digits {_TINY}"]),
    ("data spent nothing", "give the folder or file of the images", ["data spent grey.npz"]),
    (f"{BENCH} --codec int9", "did you mean int8:block=256", [f"{BENCH} --codec int8:block=256"]),
    (f"{BENCH} --numel 0", "for example 4096", [f"{BENCH} --numel 4096"]),
    (
        "calibrate --numel 4Ki --codec int9",
        "int8:block=256",
        ["calibrate --numel 4Ki --codec int8:block=256"],
    ),
    ("codecs --no-speed --codec int9", "int8:block=256", ["codecs --no-speed --codec int8:block=256"]),
    (f"evaluate nothing {JUDGE}", "give a run's folder", [f"evaluate plain {JUDGE}"]),
    (f"evaluate plain.npy {JUDGE}", "add --data", [f"evaluate plain.npy --data grey.npz {JUDGE}"]),
    ("sample plain --out uneven", "choose another --out", ["sample plain --out other"]),
    ("compare --resume plain", "dance train --resume FOLDER", ["train --resume plain --rounds 2"]),
    ("inf", "did you mean 'info'", ["info"]),
]


@pytest.mark.parametrize(("mistake", "says", "remedies"), IN_WORDS, ids=[each[0] for each in IN_WORDS])
@pytest.mark.slow
def test_remedies_in_words_work(mistake, says, remedies, prepared, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr("dance.gan.builtin.run.export_run", lambda *_: None)
    monkeypatch.setattr("dance.gan.builtin.output.folder._load_classifier", lambda *_: None)
    for number, remedy in enumerate(remedies):
        monkeypatch.chdir(folder := shutil.copytree(prepared, tmp_path / str(number)))
        if mistake.startswith("invite"):
            assert cli.main(f"{INVITE} a".split()) == 0
        if mistake.startswith("evaluate"):
            tiny_dino.write(folder)
        before = contents(folder)
        assert cli.main(mistake.split()) != 0
        assert says in capsys.readouterr().err
        assert contents(folder) == before
        assert cli.main(remedy.split()) == 0, capsys.readouterr().err


def messages() -> Iterator[tuple[str, str]]:
    """Yields place and text of every string of the package that is no docstring; {} stands for a value."""
    for path in Path(dance.__file__).parent.rglob("*.py"):
        nodes = [*ast.walk(ast.parse(path.read_text(encoding="utf-8")))]
        inner = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
        inner |= {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        for node in nodes:
            if isinstance(node, ast.JoinedStr | ast.Constant) and id(node) not in inner:
                parts = node.values if isinstance(node, ast.JoinedStr) else [node]
                text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
                yield f"{path.name}:{node.lineno}", text


@cache
def help_of(command: str) -> str:
    with redirect_stdout(io.StringIO()) as printed, redirect_stderr(io.StringIO()), suppress(SystemExit):
        cli.main([*command.split(), "--help", "all"])
    return printed.getvalue()


@pytest.mark.parametrize("command", ["train", "compare", "evaluate", "by-hand summary", "by-hand private"])
@pytest.mark.slow
@pytest.mark.sampled(1)
def test_commands_that_read_images_have_the_flags_that_the_readers_advise(command: str) -> None:
    readers = ("pixels.py:", "picture.py:", "reading.py:", "value_range.py:")
    advice = " ".join(text for place, text in messages() if place.startswith(readers))
    flags = set(re.findall(_FLAG, advice))
    assert "--image-range" in flags
    assert flags <= set(re.findall(_FLAG, help_of(command)))


def test_messages_name_only_commands_and_flags_that_exist() -> None:
    groups = {"by-hand": "summary plan train join private show", "data": "fetch spent", "calibrate": "gan"}
    commands = [*COMMANDS, *(f"{group} {word}" for group, words in groups.items() for word in words.split())]
    known = {flag for command in commands for flag in re.findall(_FLAG, help_of(command))}
    known |= {"--nproc-per-node", "--max-restarts", "--local-dir"}  # of torchrun and hf
    known |= {"--bidir", "--get-server-output"}  # of iperf3
    wrong, count = [], 0
    for place, text in messages():
        for command, rest in re.findall(r"`dance ((?:by-hand |data )?[a-z][a-z-]*(?: gan)?)([^`]*)`", text):
            count += 1
            if not help_of(command) or not all(flag in help_of(command) for flag in re.findall(_FLAG, rest)):
                wrong.append(f"{place}: dance {command}{rest}")
        if re.search(r"\b(add|use|drop|give|take|with|without) --", text):
            wrong += [
                f"{place}: {flag}"
                for flag in re.findall(rf"{_FLAG}\b(?![.-]?\{{)", text)
                if flag not in known
            ]
    assert count > 20
    assert wrong == []
