"""`dance run`, and the same flags of `dance join`."""

from __future__ import annotations

import ast
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
from processes import HANGS_S

from dance.base.startup import dance_hooks
from dance.cli import main
from dance.cli.run import RulesConfig, add_rules
from dance.integrations.any_program.operators import can_read_reduce_op

PROGRAM = """
import sys
assert not {"torch", "numpy", "dance"} & set(sys.modules) and sys._getframe().f_back is None
import torch, torch.distributed as dist
import beside
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1 << 20))
assert __name__ == "__main__" and (x == 2).all() and sys.argv[-2:] == ["--sums", "--help"]
dist.destroy_process_group()
"""
LINE = r"dance: rank \d sent 1\.1 MB instead of 4\.2 MB \(25% of it\); the link has [\d,]+ Mbit/s\n"
needs_sums = pytest.mark.skipif(
    not can_read_reduce_op(), reason="this torch hides the operation of a reduction"
)


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)  # for `python`
    Path("code").mkdir()
    Path("code/beside.py").touch()
    Path("code/train.py").write_text(PROGRAM)
    return "code/train.py"


def dance_run(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "dance", "run", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANGS_S, check=False)


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        number = str(probe.getsockname()[1])
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", number)
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    return number


SPAWNS = """
import dance.distributed  # torch's import within dance's
import sys, torch

def main(rank):
    torch.distributed.init_process_group("gloo", rank=rank, world_size=2)
    torch.distributed.all_reduce(torch.ones(1 << 20))
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(main, nprocs=2, start_method=sys.argv[1])
"""
TORCHRUN = "-m torch.distributed.run --master-port {port} --nproc-per-node 2"
LAUNCHERS = {
    "torch-run": TORCHRUN,
    "torch-run, with dance in each rank": TORCHRUN + " -m dance run --sums int8",
    "torch-spawn": "python spawns.py spawn",
    "torch-fork": "spawns.py fork",
    "accelerate": "-m accelerate.commands.launch --multi_gpu --num_processes 2 --main_process_port {port}",
    "deepspeed": "-m deepspeed.launcher.runner --hostfile none --num_accelerators 2 --master_port {port}",
}


@pytest.mark.processes
@pytest.mark.slow
@needs_sums
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.sampled(1)
def test_the_ranks_of_any_launcher_compress_and_end_with_one_line(
    script: str, port: str, launcher: str
) -> None:
    if find_spec(launcher.partition("-")[0]) is None:
        pytest.skip(f"{launcher} is not installed")
    Path("spawns.py").write_text(SPAWNS)
    words = LAUNCHERS[launcher].format(port=port).split()
    done = dance_run("--sums", "int8", *words, script, "--sums", "--help")
    assert done.returncode == 0, done.stderr
    assert re.search(LINE, done.stderr), done.stderr
    assert done.stderr.count("dance:") == 1


SURROUNDINGS = """
import os, signal, sys, threading
print(sys.argv, sys.path, sorted(globals()), __file__, __spec__ and __spec__.name, os.getppid(), sys.flags)
print(sys.stdout.errors, sys.stdout.write_through, sys.warnoptions, signal.getsignal(signal.SIGTERM))
print(sys.modules["sitecustomize"].__file__, threading.active_count(), os.listdir("/dev/fd"), input())
print({"torch", "numpy", "dance"} & set(sys.modules))
raise ValueError
"""


@pytest.mark.processes
@pytest.mark.parametrize("program", [["code/looks.py"], ["-m", "looks"]])
def test_a_script_sees_what_it_sees_under_python(script: str, program: list[str]) -> None:
    Path("code/looks.py").write_text(SURROUNDINGS)
    Path("code/sitecustomize.py").write_text("print('customized')")
    runs = []
    for words in ([*program, "--local_rank=0"], ["-m", "dance", "--local_rank=0", "run", *program]):
        command = [sys.executable, "-u", "-Wdefault", *words, "-h", "~/data"]
        environment = os.environ | {"PYTHONPATH": "code"}
        runs.append(
            subprocess.run(
                command, env=environment, input="typed", capture_output=True, text=True, check=False
            )
        )
    plain, launched = runs
    assert plain.stderr.endswith("ValueError\n")
    assert launched.returncode == 1
    assert launched.stdout == "customized\n" + plain.stdout  # once for the command `dance` itself
    assert launched.stderr.startswith(plain.stderr + "dance: no rank has reported")


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="only Linux can wait for another's child")
def test_a_shell_keeps_its_signals_and_is_told_that_no_rank_has_reported() -> None:
    done = dance_run("sh", "-c", "kill -PIPE $$")
    assert done.returncode == -signal.SIGPIPE
    assert done.stderr.count("no rank has reported") == 1


@pytest.mark.processes
@pytest.mark.slow
@needs_sums
def test_join_takes_the_flags_before_or_after_the_invitation(script: str) -> None:
    pytest.importorskip("asyncssh")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    main(["invite", address, "a"])
    sites = [
        subprocess.Popen(
            [sys.executable, "-m", "dance", "join", *words, script, "--sums", "--help"],
            stderr=subprocess.PIPE,
            text=True,
        )
        for words in (["--sums", "int8", "hub.invitation"], ["a.invitation", "--sums=int8"])
    ]
    try:
        for site in sites:
            said = site.communicate(timeout=HANGS_S)[1]
            assert site.returncode == 0, said
            assert re.search(LINE, said), said
    finally:
        for site in sites:
            site.terminate()
            site.communicate()


@pytest.mark.parametrize("command", [["run"], ["join", "hub.invitation"]])
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([], "a program, such as"),
        (["--always", "-m"], "a program, such as"),
        (["missing.py"], "missing.py: no such script"),
        (["--copies", "int8", "code/train.py"], "checkpoints"),
        (["--sums", "int9", "code/train.py"], "sums: .*int9"),
    ],
)
def test_bad_arguments_are_named(
    script: str, command: list[str], words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*command, *words]) == 2
    assert re.search(message, capsys.readouterr().err)


@pytest.mark.parametrize("command", ["run", "join"])
def test_the_help_explains_the_rules_and_puts_them_before_the_program(command, capsys):
    with suppress(SystemExit):
        main([command, "--help"])
    text = " ".join(capsys.readouterr().out.split())
    assert "[OPTIONS] PROGRAM [ARGUMENTS]" in text
    assert "--sums CODEC Codec of all-reduce" in text


def test_the_startup_file_is_valid_in_old_pythons() -> None:
    path = Path(dance_hooks.FOLDER, "sitecustomize.py")
    tree = ast.parse(path.read_text(encoding="ascii"), feature_version=(3, 6))
    # Python 2 lacks annotations and f-strings, and 3.6 the import that postpones annotations.
    newer_nodes = (ast.ImportFrom, ast.FunctionDef, ast.AnnAssign, ast.JoinedStr)
    assert not [node for node in ast.walk(tree) if isinstance(node, newer_nodes)]


@pytest.mark.processes
@pytest.mark.parametrize("version", ["2.7", "3.6"])
def test_an_old_python_runs_undisturbed(version: str, tmp_path: Path) -> None:
    python = shutil.which(f"python{version}")
    if python is None or subprocess.run([python, "-V"], capture_output=True, check=False).returncode:
        pytest.skip(f"no python{version} on PATH")
    (tmp_path / "sitecustomize.py").write_text("print('customized')")
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [python, "-B", "-c", "import sys; print(sys.path)"]
    plain = subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT)
    add_rules(environment, RulesConfig())
    assert subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT) == plain
