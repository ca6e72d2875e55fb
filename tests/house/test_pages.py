"""The manual is true: its code and commands run as printed, and the names that it uses exist."""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import pkgutil
import re
import shlex
import subprocess
import sys
from functools import cache
from importlib.metadata import metadata
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from docstrings import list_examples
from processes import HANGS_S, run_ranks
from released import fitted, manual

from dance import cli
from dance.ddp import CompressionState

ROOT = Path(__file__).parents[2]
PAGES = ["README.md", *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md"))]
PAGES += ["benchmarks/race.md", *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("csrc/spec/*.md"))]
# Other commands run in test_tutorial_on_machines.py, sites/test_tutorial.py and one_shot/test_by_hand.py.
FIRST_STEPS = ["README.md", "docs/index.md"]
GUIDES = ["ARCHITECTURE.md", "CONTRIBUTING.md"]
MANUAL = [page for page in PAGES if page.startswith("docs/")]


def blocks(page, *languages):
    found = re.findall(r"^```(\S*)\n(.*?)^```", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)
    return [text for language, text in found if not languages or language in languages]


def block(page, words):
    (found,) = (each for each in blocks(page, "python", "diff") if words in each)
    return found


def commands(text):
    """Returns the words of each command line of a block."""
    lines = text.replace("\\\n", " ").splitlines()
    return [words for line in lines if (words := shlex.split(line, comments=True))]


# ---- Python


def _script(rank, folder, codes):
    """Runs blocks one after the other; returns what they printed, and the weights of their last `model`."""
    os.chdir(folder)
    torch.distributed.init_process_group = lambda backend: None  # the group exists
    torch.manual_seed(rank)
    names = {}
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        for code in codes:
            exec(code, names)
    model = names.get("model")
    return printed.getvalue(), model and torch.nn.utils.parameters_to_vector(model.parameters()).tolist()


def count_ranks(code):
    """Returns the number of ranks that a comment in a block names, or else 1."""
    ranks = re.search(r"--nproc-per-node (\d+)", code)
    return int(ranks[1]) if ranks else 1


def run(folder, first, *more):
    """Runs blocks on the ranks of the first one."""
    return run_ranks(_script, count_ranks(first), str(folder), [first, *more])


def bytes_of(printed):
    return [*map(int, re.findall(r"(\d+) bytes instead of (\d+)", printed)[0])]


@pytest.mark.processes
@pytest.mark.parametrize("page", ["README.md"])
def test_the_scripts_of_the_front_pages_run(page, tmp_path):
    assert blocks(page, "python")
    for code in blocks(page, "python"):
        first, *others = (weights for _, weights in run(tmp_path, code))
        assert all(each == first for each in others)


@pytest.fixture(scope="module")
def networks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("networks")
    fitted.write_networks(folder)
    return folder


def uses_networks(code):
    return "dance.gan.fit(" in code or "dance.gan.styled" in code


def is_slow(page, code):
    return uses_networks(code) or page == "docs/train.md"


@pytest.mark.processes
@pytest.mark.parametrize(
    "code",
    [
        pytest.param(code, id=f"{page}-{number}", marks=[pytest.mark.slow] if is_slow(page, code) else [])
        for page in MANUAL
        if page != "docs/own_idea.md"  # test_own_idea.py runs it
        for number, code in enumerate(blocks(page, "python"), 1)
    ],
)
def test_a_block_of_python_runs_by_itself(code, tmp_path, request):
    """It starts in an empty folder, with only the variables of its launcher."""
    setup = ""
    if uses_networks(code):
        variables = {"DANCE_PRETRAINED": str(request.getfixturevalue("networks")), "HF_HUB_OFFLINE": "1"}
        setup = f"__import__('os').environ.update({variables})\n"
    (tmp_path / "script.py").write_text(setup + code)
    manual.run(manual.Program(["script.py"], count_ranks(code)), tmp_path, tmp_path)


@pytest.mark.processes
def test_gossip_sends_few_bytes(tmp_path):
    sent, raw = bytes_of(run(tmp_path, block("docs/other_methods.md", "dance.ChocoGossip("))[0][0])
    assert raw > 10 * sent > 0


@pytest.mark.processes
def test_local_sgd_ends_with_one_model_and_sends_few_bytes(tmp_path):
    (printed, first), (_, second) = run(tmp_path, block("docs/other_methods.md", "import LocalSGD"))
    sent, raw = bytes_of(printed)
    assert first == second
    assert raw > 10 * sent > 0


@pytest.mark.processes
def test_each_rank_prints_the_link_from_the_other(tmp_path):
    for rank, (printed, _) in enumerate(run(tmp_path, block("docs/bandwidth.md", "dd.probe()"))):
        link = rf"from rank {1 - rank}: (at least )?[\d.]+ Mbit/s, latency [\d.]+ ms; deliveries: 6\n"
        assert re.match(rf"{link}Rank {rank} of 2 has made 6 calls .*\nMeasured:\n  {link}", printed)


@pytest.mark.processes
def test_the_rule_and_the_codec_of_the_manual_run(tmp_path):
    codes = (
        block("docs/bandwidth.md", "class Rule"),
        block("docs/collectives.md", "class Uniform"),
    )
    (printed, _), _ = run(tmp_path, *codes, block("docs/kernels.md", "dance.bench.run"))
    assert "Rule, from its call 1: bf16 for all_reduce of 'w'" in printed
    assert re.search(r"Rule, from its call 3: (int8|sign)", printed)
    errors = re.findall(r"^(?:Uniform|int8)\S* +encode +64Ki .* (\S+)$", printed, re.MULTILINE)
    fine, coarse, _ = map(float, errors)
    assert coarse / fine == pytest.approx(127 / 7, rel=0.1)


@pytest.mark.parametrize(
    "code",
    [block("docs/bandwidth.md", "meter.observe"), (ROOT / "examples" / "exchange_ring.py").read_text()],
    ids=["meter", "exchange"],
)
def test_a_block_prints_what_its_comments_say(code, capsys):
    exec(code, {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"^print\(.*# (.*)$", code, re.MULTILINE)


@pytest.mark.processes
def test_a_resumed_script_ends_as_an_uninterrupted_one(tmp_path):
    script = block("docs/other_models.md", "saved.resume()")
    save, load = list_examples(CompressionState.full_state_dict)
    assert "saved.resume(), 40" in script
    for name in ("whole", "stopped"):
        (tmp_path / name).mkdir()
    whole = run(tmp_path / "whole", script, save)
    assert run(tmp_path / "stopped", script.replace("saved.resume(), 40", "saved.resume(), 25")) != whole
    assert run(tmp_path / "stopped", script) == whole
    untrained = script.partition("\nsaved = ")[0]
    assert run(tmp_path / "whole", untrained, load) == whole


@pytest.mark.processes
def test_the_script_of_the_ac_gan_guide_trains_and_resumes(tmp_path):
    script = block("docs/ac_gan.md", "import torch")
    for epochs in (1, 2):
        shortened = script.replace("gan.epoch, 3", f"gan.epoch, {epochs}")
        (printed, _), *_ = run(tmp_path, shortened, "print(int(g_optimizer.state[G[0].bias].get('step', 0)))")
        assert int(printed) == 50 * epochs


# ---- command lines

# Flags that are added, so that a command takes seconds.
BRIEFLY = {
    "bench": ["--numel", "4Ki", "--repetitions", "1"],
    "codecs": ["--no-speed"],
}
LAUNCHERS = {"torchrun": "torch.distributed.run", "dance": "dance"}


def read_scripts(page):
    """Returns the scripts that a page tells its reader to save, by file name."""
    pattern = r"Save this as `(\w+\.py)`.*?^```python\n(.*?)^```"
    return dict(re.findall(pattern, (ROOT / page).read_text(), re.DOTALL | re.MULTILINE))


def launch(words, page):
    """Saves and starts the script that the last word names."""
    Path(words[-1]).write_text(read_scripts(page)[words[-1]])
    command = [sys.executable, "-m", LAUNCHERS[words[0]], *words[1:]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANGS_S, check=False)
    assert done.returncode == 0, done.stderr
    if page == "docs/index.md":
        assert "UserWarning" not in done.stderr
    sent, raw = bytes_of(done.stdout)
    assert 0 < sent < raw


def kind_of(words):
    """Returns how a command line is tested, or None."""
    if words[0] == "make":  # tests/house/test_house.py finds the target, and CI runs them
        return "make"
    if words == ["export", "OMP_NUM_THREADS=1"]:  # as `make test` does
        return "export"
    if words[-3:] == ["data", "fetch", "labs"]:  # tests/data/test_cells.py runs it on local files
        return "fetch"
    if words[0] == "dance" and words[1] in ("fit", "sample", "check", "clear", "learn"):
        return "journey"  # tests/gan/test_journey.py
    if words[:2] == ["pip", "install"]:  # as `make test` does in CI
        extras = ",".join(re.findall(r"\[(.*)\]", words[-1])).split(",")
        return "pip" if {*extras} <= {*metadata("dance-gan").get_all("Provides-Extra")} else None
    if examples := [word for word in words if word.startswith("examples/")]:  # tests/house/test_examples.py
        docstring = (ROOT / examples[0]).read_text().split('"""')[1]
        return "example" if shlex.join(words) in docstring else None
    if words[0] in LAUNCHERS and words[-1].endswith(".py"):
        return "launch"
    return "dance" if words[0] == "dance" else None


@pytest.mark.parametrize("page", FIRST_STEPS)
def test_no_block_of_the_first_steps_is_left_out(page):
    for text in blocks(page, "sh"):
        assert [words for words in commands(text) if kind_of(words) is None] == []
    for text in blocks(page, "diff"):
        assert "dance.gan.attach(" in text
    known = blocks(page, "python", "sh", "diff", "text", "{toctree}")
    assert [text for text in blocks(page) if text not in known] == []
    if page != "README.md":
        lines = [words for text in blocks(page, "sh") for words in commands(text)]
        launched = [read_scripts(page)[words[-1]] for words in lines if kind_of(words) == "launch"]
        assert launched == blocks(page, "python")


@pytest.mark.slow
@pytest.mark.processes
def test_the_commands_of_the_first_steps_run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path))
    lines = {
        tuple(words): page for page in FIRST_STEPS for text in blocks(page, "sh") for words in commands(text)
    }
    for words, page in lines.items():
        if kind_of([*words]) == "launch":
            launch(words, page)
        elif kind_of([*words]) == "dance":
            code = cli.main([*words[1:], *BRIEFLY.get(words[1], [])])
            printed = capsys.readouterr()
            if "cuda" in words and not torch.cuda.is_available():  # tests/cli/test_bench_gpu.py simulates one
                assert code == 1
                assert "--device cpu" in printed.err
            else:
                assert code == 0, (words, printed.err)
                assert printed.out


def test_the_manual_keeps_its_limits_of_words():
    words = {page: len((ROOT / page).read_text().split()) for page in (*MANUAL, *GUIDES)}
    assert {page: count for page, count in words.items() if count > 2500} == {}, "move details to docstrings"
    assert sum(words[page] for page in MANUAL) <= 26_000


def test_the_navigation_has_every_page():
    listed = "".join(blocks("docs/index.md", "{toctree}")).splitlines()
    assert {*MANUAL} - {f"docs/{name}.md" for name in listed} == {"docs/index.md"}


# ---- names


@cache
def flags_of(*command):
    with contextlib.redirect_stdout(io.StringIO()) as printed, contextlib.suppress(SystemExit):
        cli.main([*command, "--help", "all"])
    assert printed.getvalue().startswith("usage: dance"), f"dance {' '.join(command)} is no command"
    flags = {*re.findall(r"--[\w.-]*\w", printed.getvalue())}
    return flags | {flag.replace("--", "--no-") for flag in flags}


def code_of(page):
    """Returns the lines of a page's blocks, and what stands between backticks elsewhere."""
    text = (ROOT / page).read_text()
    inline = re.findall(r"`([^`]+)`", re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE))
    lines = "".join(blocks(page)).replace("\\\n", " ").splitlines()
    return [" ".join(each.split()) for each in (*inline, *lines)]


@pytest.mark.medium
@pytest.mark.parametrize("page", PAGES)
def test_commands_flags_and_modules_exist(page):
    for code in code_of(page):
        if found := re.search(
            r"(?:^|-m )dance ((?:by-hand|data|calibrate) [a-z]+|[a-z][a-z-]*)([^#]*)", code
        ):
            own = found[2].partition(".py")[0]  # what follows a script is the script's
            assert {*re.findall(r"(?<= )--[\w.-]*\w", own)} <= flags_of(*found[1].split()), code
        for module in re.findall(r"python -m ((?:dance|benchmarks)[\w.]*)", code):
            assert find_spec(module), code
        for name in re.findall(r"(?<![\w./\"-])dance(?:\.\w+)+", code):
            if not name.endswith((".py", ".tar.gz")):
                resolve(name)


def resolve(name):
    try:
        return pkgutil.resolve_name(name)
    except AttributeError:  # a module that its package does not import
        return importlib.import_module(name)


def test_the_pages_that_the_source_names_exist():
    sources = [
        path for folder in ("dance", "examples", "benchmarks") for path in (ROOT / folder).rglob("*.py")
    ]
    named = {page for path in sources for page in re.findall(r"\b(?:docs|csrc)/[\w/]+\.md", path.read_text())}
    assert "docs/ac_gan.md" in named
    assert {page for page in named if not (ROOT / page).exists()} == set()


def test_the_messages_that_troubleshooting_quotes_are_in_the_source():
    source = "\n".join(path.read_text() for path in (ROOT / "dance").rglob("*.py"))
    joined = re.sub(r'"\n +f?"', "", source)  # a message may span several literals
    quotes = re.findall(r'^\| "(.*?)" \|', (ROOT / "docs" / "reference.md").read_text(), re.MULTILINE)
    assert quotes
    assert [quote for quote in quotes if quote not in joined] == []


def test_the_page_of_environment_variables_lists_those_of_the_source():
    sources = [*(ROOT / "dance").rglob("*.py"), *(ROOT / "csrc").rglob("*.*"), *(ROOT / "cuda").rglob("*.*")]
    source = "\n".join(path.read_text() for path in sources)
    own = {*re.findall(r'"(DANCE_[A-Z_]+)"', source)}
    reads = r'(?:environ(?:\.get|\.setdefault|\.pop)?[\[(]|getenv\(|from_environment\()"([A-Z_]+)"'
    read = {*re.findall(reads, source), *re.findall(r'"([A-Z_]+)" (?:not )?in os\.environ', source)}
    page = (ROOT / "docs" / "reference.md").read_text()
    section = page.partition("\n## Environment variables")[2].partition("\n## ")[0]
    without_meanings = re.sub(r" \| .*", "", section)
    listed = {*re.findall(r"`([A-Z_]+)`", without_meanings)}
    through_libraries = {"GLOO_SOCKET_IFNAME", "HTTPS_PROXY", "NO_PROXY", "HF_HUB_OFFLINE", "TMPDIR"}
    assert listed == own | read | through_libraries, "docs/reference.md must name each variable"
