"""Completion of `dance` in a real bash: commands, values, and the flags that `--help` lists."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dance import cli

pytestmark = pytest.mark.processes

pytest.importorskip("shtab")

ASK = """
source ./script
complete -p dance
while read -r -a words; do
  [ "${words[-1]}" = _ ] && words[-1]=""    # after a space
  COMP_WORDS=("${words[@]}"); COMP_CWORD=$((${#words[@]} - 1)); COMPREPLY=()
  _shtab_dance 2> /dev/null    # it would set options of a completion that is under way
  echo "${COMPREPLY[*]}"
done
"""


def helped(capsys: pytest.CaptureFixture[str], command: str) -> list[str]:
    with pytest.raises(SystemExit):
        cli.main([*command.split(), "--help", "all"])
    return re.findall(r"^  (--[a-z][\w.-]*)", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.slow
def test_bash_completes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    bash = shutil.which("bash")
    if bash is None:
        pytest.skip("there is no bash")
    monkeypatch.setenv("COLUMNS", "100")  # one column of flags
    assert cli.main(["completion", "bash"]) == 0
    (tmp_path / "script").write_text(capsys.readouterr().out)
    (tmp_path / "runs").mkdir()
    wanted = {
        "dance _": {*cli.COMMANDS},
        "dance tr": {"train"},
        "dance --v": {"--version"},
        "dance data _": {"list", "fetch", "spent"},
        "dance data fetch m": {"mnist"},
        "dance by-hand s": {"summary", "show"},
        "dance by-hand train --pl": {"--plan"},
        "dance train --algorithm md": {"md-gan"},
        "dance train --algorithm p": {"private"},
        "dance train --experts.plan t": {"thumbnails"},
        "dance train --simulate --out ru": {"runs"},
        "dance train --data fa": {"fashion-mnist"},
        "dance train --rounds 20 --codec to": {"topk"},
        "dance train --codecs image=to": {"image=topk"},
        "dance compare --seeds 0 1 --me": {"--methods", "--megabytes"},
        "dance completion z": {"zsh"},
    }
    commands = ("info", "bench", "codecs", "calibrate", "calibrate gan", "train", "compare", "data fetch")
    wanted |= {f"dance {command} --": {"--help", *helped(capsys, command)} for command in commands}
    done = subprocess.run(
        [bash, "--norc", "-c", ASK],
        input="".join(f"{words}\n" for words in wanted),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    registered, *answers = done.stdout.splitlines()
    assert registered.endswith(" dance")
    assert "-o default" in registered  # files, where nothing else is known
    for (words, expected), answer in zip(wanted.items(), answers, strict=True):
        assert set(answer.split()) == expected, words


@pytest.mark.parametrize("shell", ["fish", "tcsh", "zsh"])
def test_other_shells_have_a_script(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["completion", shell]) == 0
    text = capsys.readouterr().out
    assert "megabytes" in text
    program = shutil.which(shell)
    if program is not None:
        subprocess.run([program, "-n"], input=text, text=True, timeout=60, check=True)
