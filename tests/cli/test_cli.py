"""The command line as a person meets it: help, one-line errors and exit codes, what it needs installed."""

from __future__ import annotations

import dataclasses
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from processes import HANGS_S, wait_for

import dance
from dance import cli
from dance.base import launch
from dance.cli.help import MOST_USED
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import (
    AcganConfig,
    ExpertsConfig,
    FlganConfig,
    GossipganConfig,
    MdganConfig,
)

COMMANDS = ["info", "bench", "train", "evaluate", "invite", "join", "compare", "data list", "data fetch"]


def dance_process(arguments: Sequence[str], **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "dance", *arguments],
        capture_output=True,
        text=True,
        timeout=HANGS_S,
        check=False,
        env={**os.environ, "COLUMNS": "120", **environment},
    )


def fails(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str]:
    """The exit code and the one line on stderr."""
    code = cli.main(arguments)
    text = capsys.readouterr().err
    assert text.count("\n") == 1
    assert text.startswith("dance: ")
    return code, text


def test_help_lists_the_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["--help"]) == 0
    text = capsys.readouterr().out
    for command in COMMANDS:
        assert command.split()[0] in text
    assert "examples:" in text
    assert cli.main([]) == 2
    shown = capsys.readouterr()
    assert (shown.out, shown.err) == ("", text)
    for flag in ("--version", "-V"):
        assert cli.main([flag]) == 0
        assert capsys.readouterr().out == f"dance {dance.__version__}\n"
    assert cli.main(["data", "--help"]) == 0
    assert "fetch" in capsys.readouterr().out


@pytest.mark.parametrize("command", COMMANDS)
def test_help_of_every_command(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        cli.main([*command.split(), "--help"])
    assert stop.value.code == 0
    text = capsys.readouterr().out
    assert f"usage: dance {command}" in text
    if command in ("bench", "train", "compare", "data fetch"):
        assert "example" in text


def test_help_of_train_has_every_flag_once_and_the_most_used_first(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    with pytest.raises(SystemExit):
        cli.main(["train", "--help", "all"])
    _, *groups = re.split(r"^([a-z -]+):\n(?=  [-L])", capsys.readouterr().out, flags=re.MULTILINE)
    flags = {
        heading: re.findall(r"^  --([a-z][\w.-]*)", text, re.MULTILINE)
        for heading, text in zip(groups[::2], groups[1::2], strict=True)
    }
    first, *_, last = flags
    assert (first, last) == ("most used", "experiments")
    assert {name.replace("-", "_") for name in flags[first]} == {*MOST_USED, "invitation"}
    assert len(MOST_USED) == 10
    nested = {"acgan": AcganConfig, "mdgan": MdganConfig, "flgan": FlganConfig, "gossipgan": GossipganConfig}
    nested["experts"] = ExpertsConfig
    fields = {field.name for field in dataclasses.fields(RunConfig)} - {*nested}
    for name, kind in nested.items():
        fields |= {f"{name}.{field.name}" for field in dataclasses.fields(kind)}
    shown = [name.replace("-", "_") for names in flags.values() for name in names]
    assert sorted(shown) == sorted({*fields, "config", "invitation"})


def help_of(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit):
        cli.main(words)
    return capsys.readouterr().out


@pytest.mark.parametrize("command", ["train", "compare", "by-hand plan", "calibrate gan"])
def test_the_overview_of_a_run_names_every_flag_and_explains_the_rest_on_request(
    command: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    short, whole = (help_of(capsys, *command.split(), "--help", *topic) for topic in ([], ["all"]))
    assert short.count("\n") <= 85
    explained = re.compile(r"^  (--[\w.-]+)", re.MULTILINE)
    assert set(explained.findall(short)) < set(explained.findall(whole)) <= set(short.split())
    for topic in ("d-widths", "--d-widths", "d_widths"):
        assert explained.findall(help_of(capsys, *command.split(), "--help", topic)) == ["--d-widths"]
    section = explained.findall(help_of(capsys, *command.split(), "--help=networks"))
    assert "--d-widths" in section
    assert "--data" not in section
    assert help_of(capsys, *command.split(), "-h", "nonsense") == short


def test_help_groups_the_commands_by_purpose(capsys: pytest.CaptureFixture[str]) -> None:
    cli.main(["--help"])
    groups = [re.findall(r"^  (\S+)  ", each, re.MULTILINE) for each in capsys.readouterr().out.split("\n\n")]
    assert next(filter(None, groups)) == ["bench", "codecs", "calibrate"]
    assert ["invite", "join"] in groups
    assert [word for each in groups for word in each] == [*cli.COMMANDS]


@pytest.mark.parametrize(("command", "flag"), [("codecs", "speed"), ("learn", "compare")])
def test_help_names_the_flag_that_switches_a_default_off(
    command: str, flag: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        cli.main([command, "--help"])
    assert re.search(rf"^  --no-{flag} +Do not ", capsys.readouterr().out, re.MULTILINE)


def test_info(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["info", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == dance.info()
    assert cli.main(["info"]) == 0
    text = capsys.readouterr().out
    assert dance.__version__ in text
    assert dance.info()["cpu_target"] in text
    assert "CUDA available" in text


@pytest.mark.parametrize(
    ("remedy", "expected"),
    [
        ("check nvidia-smi and CUDA_VISIBLE_DEVICES", "no: there is no NVIDIA driver"),
        ("the driver is made for CUDA 11.4", "the driver is made for CUDA 11.4"),
    ],
)
def test_info_tells_a_missing_driver_from_an_old_one(
    remedy: str, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    problem = f"cudaGetDeviceCount: cudaErrorInsufficientDriver (insufficient); {remedy}"
    info = {**dance.info(), "cuda_available": False, "cuda_problem": problem}
    monkeypatch.setattr(dance, "info", lambda launch: info)
    assert cli.main(["info"]) == 0
    assert expected in capsys.readouterr().out


@pytest.mark.processes
def test_info_needs_only_numpy_and_rich() -> None:
    code = (
        "import sys\n"
        "class Refuse:\n"
        "    def find_spec(self, name, path=None, target=None):\n"
        "        if name.partition('.')[0] in {'torch', 'sklearn', 'scipy', 'PIL', 'matplotlib',"
        " 'safetensors', 'torchmetrics', 'requests', 'tyro'}:\n"
        "            raise ModuleNotFoundError(f'No module named {name!r}', name=name)\n"
        "sys.meta_path.insert(0, Refuse())\n"
        "from dance.cli import main\n"
        "assert main(['info']) == 0\n"
        "assert main(['bench', '--numel', '1Ki', '--repetitions', '1', '--codec', 'int8']) == 0\n"
        "sys.exit(main(['train']))\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=HANGS_S, check=False
    )
    assert done.returncode == 1
    assert "pip install torch" in done.stderr
    assert "Traceback" not in done.stderr


def test_bench_json(capsys: pytest.CaptureFixture[str]) -> None:
    arguments = [
        "bench",
        "--json",
        "--numel",
        "1Ki",
        "--codec",
        "int8",
        "sign:block=64",
        "--repetitions",
        "1",
    ]
    assert cli.main(arguments) == 0
    report = json.loads(capsys.readouterr().out)
    assert {entry["codec"] for entry in report["results"]} == {"int8:block=256", "sign:block=64", "-"}
    assert set(report["results"][0]) == {
        "codec",
        "operation",
        "numel",
        "peer",
        "median_s",
        "min_s",
        "max_s",
        "gb_s",
        "memcpy_ratio",
        "memcpy_ratio_min",
        "memcpy_ratio_max",
        "roof_share",
        "read_ratio",
        "bytes_moved",
        "bytes_per_element",
        "relative_error",
        "eager_s",
        "eager_reason",
        "timing",
        "cycled_nbytes",
        "may_be_cached",
        "clocks",
    }


def test_bench_table_is_whole_in_a_narrow_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    assert cli.main(["bench", "--numel", "1Ki", "--repetitions", "1"]) == 0
    text = capsys.readouterr().out
    for word in (
        "1Ki float32 elements",
        "x bare pass",
        "int8:block=256",
        "topk:ratio=0.01",
        "encode_feedback",
        "mix",
    ):
        assert word in text


def test_home_is_found_behind_an_equals_sign(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert f"{tmp_path}/runs/a does not exist" in fails(capsys, "train", "--resume=~/runs/a")[1]


def test_wrong_commands_and_flags(capsys: pytest.CaptureFixture[str]) -> None:
    code, text = fails(capsys, "trian")
    assert code == 2
    assert "did you mean 'train'?" in text
    code, text = fails(capsys, "data", "fetsch")
    assert code == 2
    assert "did you mean 'fetch'?" in text
    for word, meant in (("--verison", "--version"), ("INFO", "info")):
        code, text = fails(capsys, word)
        assert code == 2
        assert f"did you mean {meant!r}?" in text
    assert "did you mean" not in fails(capsys, "--json")[1]
    with pytest.raises(SystemExit) as stop:
        cli.main(["help", "data", "fetch"])
    assert stop.value.code == 0
    assert "usage: dance data fetch" in capsys.readouterr().out
    with pytest.raises(SystemExit) as stop:
        cli.main(["info", "--jsno"])
    assert stop.value.code == 2
    shown = capsys.readouterr()
    assert "--json" in shown.out + shown.err


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["bench", "--codec", "int9"], 2, "unknown codec 'int9'"),
        (["bench", "--numel", "lots"], 2, "'lots'"),
        (["data", "fetch", "mnits"], 2, "mnist, fashion-mnist"),
        (["train", "--d-nodes", "0"], 2, "--d-nodes"),
        (["train", "--codecs", "gossip=int9"], 2, "int9"),
        (["train", "--data", "mnits"], 2, "mnits"),
        (["train", "--data", "mnist"], 1, "dance data fetch mnist"),
        (["train", "--partition", "classes:2", "--simulate"], 2, "use classes:3 or 5 nodes"),
        (["train", "--resume", "nowhere"], 1, "nowhere"),
        (["compare", "--methods", "ac-gan", "a-gan"], 2, "'a-gan'"),
        (["compare", "--methods", "ac-gan", "ac-gan"], 2, "label="),
        (["compare", "--algorithm", "md-gan"], 2, "--methods"),
        (["compare", "--methods", "ac-gan:codecs.gosip=int4"], 2, "did you mean 'codecs.gossip'"),
        (["compare", "--resume", "x"], 2, "dance train --resume"),
    ],
)
def test_bad_input_is_one_clear_line(
    arguments: list[str],
    code: int,
    words: str,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANCE_DATA", str(tmp_path))
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path))
    if words == "dance data fetch mnist":  # this message lists folders, a line each
        assert cli.main(arguments) == code
        text = capsys.readouterr().err
    else:
        got, text = fails(capsys, *arguments)
        assert got == code
    assert words in text
    assert not (tmp_path / "runs").exists()


def test_traceback_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_TRACEBACK", "1")
    with pytest.raises(ValueError, match="int9"):
        cli.main(["bench", "--codec", "int9"])


def test_under_torchrun_the_first_process_of_a_machine_speaks_of_wrong_arguments(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """And one whose arguments alone are wrong, for torchrun does not end it in the meantime."""
    said_before: list[str] = []
    monkeypatch.setattr("time.sleep", lambda _: said_before.append(capsys.readouterr().err))
    monkeypatch.setenv("RANK", "3")
    for local, waits in (("0", 0), ("1", 1)):
        monkeypatch.setenv("LOCAL_RANK", local)
        assert cli.main(["bench", "--codec", "int9"]) == 2
        assert said_before == [""] * waits
        assert "node 3: " in capsys.readouterr().err


def test_data_list(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("DANCE_DATA", str(tmp_path))
    assert cli.main(["data", "list"]) == 0
    text = capsys.readouterr().out
    for name in ("digits", "mnist", "fashion-mnist"):
        assert name in text


@pytest.mark.processes
def test_nodes_run_the_dance_that_started_them(tmp_path: Path) -> None:
    """Not one in the current folder, which a clone has beside an ordinary install."""
    (tmp_path / "dance").mkdir()
    (tmp_path / "dance" / "__init__.py").write_text("raise ImportError('not built')")
    (tmp_path / "mine.py").write_text("import sys, dance; print(dance.__file__, *sys.argv[1:])")
    done = subprocess.run(
        launch.make_child_command("mine", ["x"]), cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == [dance.__file__, "x"], done.stderr


@pytest.mark.processes
def test_closed_pipe_is_no_error() -> None:
    done = subprocess.run(
        f"{sys.executable} -m dance bench --numel 1Ki --repetitions 1 --json | head -1",
        shell=True,
        capture_output=True,
        text=True,
        timeout=HANGS_S,
        check=False,
    )
    assert done.stdout == "{\n"
    assert "Traceback" not in done.stderr


SHORT = [
    "--layout",
    "model-parallel",
    "--rounds",
    "6",
    "--evaluate-every",
    "3",
    "--evaluate-images",
    "200",
    "--checkpoint-every",
    "3",
    "--d-nodes",
    "2",
]


@pytest.fixture(scope="module")
def run_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    pytest.importorskip("torch")
    folder = tmp_path_factory.mktemp("runs") / "one"
    done = dance_process(["train", "--simulate", *SHORT, "--out", str(folder)])
    assert done.returncode == 0, done.stderr
    assert "round 6/6" in done.stdout
    assert "uncompressed" in done.stdout
    assert str(folder / "samples.png") in done.stdout
    return folder


@pytest.mark.processes
def test_train_leaves_what_it_promises(run_folder: Path) -> None:
    for name in ("config.json", "metrics.jsonl", "summary.json", "samples.png", "curves.png", "checkpoints"):
        assert (run_folder / name).exists()
    lines = [json.loads(line) for line in (run_folder / "metrics.jsonl").read_text().splitlines()]
    assert [line["round"] for line in lines] == [3, 6]
    summary = json.loads((run_folder / "summary.json").read_text())
    for key in (
        "algorithm",
        "data",
        "nodes",
        "rounds",
        "seconds",
        "codecs",
        "fid",
        "score",
        "bytes_per_node",
    ):
        assert key in summary
    assert isinstance(summary["bytes_sent"], int)
    assert isinstance(summary["raw_bytes"], int)
    assert 0 < summary["bytes_sent"] < summary["raw_bytes"]
    assert len(summary["class_histogram"]) == 10
    assert lines[-1]["bytes_sent"] == summary["bytes_sent"]


@pytest.mark.processes
def test_a_corrupt_checkpoint_is_named(
    run_folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    copy = shutil.copytree(run_folder, tmp_path / "copy")
    paths = list(copy.rglob("rank-0001.safetensors"))
    assert len(paths) == 2  # With one intact checkpoint the run would go on.
    for path in paths:
        path.write_bytes(path.read_bytes()[:-5])
    code, text = fails(capsys, "train", "--resume", str(copy), "--rounds", "8")
    assert code == 1
    assert f"rank 1 in {paths[0].parents[1]} are damaged" in text


@pytest.mark.processes
@pytest.mark.slow
def test_ctrl_c_leaves_a_usable_run(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    out = tmp_path / "run"
    arguments = ["train", "--simulate", "--rounds", "100000", "--d-nodes", "1", "--evaluate-images", "200"]
    arguments += ["--checkpoint-every", "1"]
    process = subprocess.Popen(
        [sys.executable, "-m", "dance", *arguments, "--out", str(out)], stdout=subprocess.PIPE, text=True
    )
    wait_for(lambda: any(out.glob("checkpoints/round-*")), process)
    process.send_signal(signal.SIGINT)
    text, _ = process.communicate(timeout=HANGS_S)
    assert process.returncode == 130
    assert f"dance train --resume {out}" in text
    for name in ("summary.json", "samples.png", "report.html"):
        assert (out / name).exists()
    rounds = json.loads((out / "summary.json").read_text())["rounds"]
    assert (out / "checkpoints" / f"round-{rounds:08d}").is_dir()
