"""`dance run`, and the same flags of `dance join`."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from processes import HANGS_S

from dance.cli import main
from dance.integrations.any_program.operators import reads_operations

PROGRAM = """
import sys, torch, torch.distributed as dist
import beside
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1 << 20))
assert __name__ == "__main__" and (x == 2).all() and sys.argv[1:] == ["--sums", "--help"]
dist.destroy_process_group()
"""
LINE = r"dance: rank \d sent 1\.1 MB instead of 4\.2 MB \(25% of it\); the link has [\d,]+ Mbit/s\n"
needs_sums = pytest.mark.skipif(
    not reads_operations(), reason="this torch hides the operation of a reduction"
)


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    Path("code").mkdir()
    Path("code/beside.py").touch()
    Path("code/train.py").write_text(PROGRAM)
    return "code/train.py"


@pytest.mark.processes
@pytest.mark.slow
@needs_sums
def test_it_runs_a_script_under_torchrun_and_ends_with_one_line(script: str) -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command += ["-m", "dance", "run", "--sums", "int8", script, "--sums", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANGS_S, check=False)
    assert done.returncode == 0, done.stderr
    assert re.search(LINE, done.stderr), done.stderr
    assert done.stderr.count("dance:") == 1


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


@pytest.mark.processes
def test_errors_of_the_program_keep_their_traceback(script: str) -> None:
    Path("failing.py").write_text("import sys; raise ValueError(sys.argv[1:])")
    command = [sys.executable, "-P" if sys.version_info >= (3, 11) else "-u", "-m", "dance", "run"]
    done = subprocess.run([*command, "-m", "failing", "-h"], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "sent 0.0 MB instead of 0.0 MB; no link was measured" in done.stderr
    assert done.stderr.endswith("ValueError: ['-h']\n")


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
