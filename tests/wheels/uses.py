"""Runs the main uses of the installed package in an empty folder: a GAN, collectives, training, kernels.

The scripts are those of the README and of the package's description. They need only the extra torch.
"""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
import tempfile
import time
from importlib.metadata import metadata
from pathlib import Path

README = Path(__file__).parents[2] / "README.md"
TORCHRUN = "torchrun --standalone --nproc-per-node 2 train.py"
TIMEOUT_S = 600


def find_scripts(page: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)


def run(title: str, command: str, folder: Path) -> str:
    """Runs a command of this Python's environment and returns its output; exits if it fails."""
    program, *arguments = command.split()
    start = time.perf_counter()
    process = subprocess.run(
        [Path(sysconfig.get_path("scripts")) / program, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if process.returncode != 0:
        sys.exit(f"{title}: `{command}` failed:\n{process.stdout}{process.stderr}")
    print(f"  {title} ran in {time.perf_counter() - start:.0f} s")
    return process.stdout


def run_script(title: str, script: str, folder: Path) -> str:
    (folder / "train.py").write_text(script)
    return run(title, TORCHRUN, folder)


def try_uses(description: str, folder: Path) -> None:
    collectives, gan, training = find_scripts(description)

    for title, script in [("compressed collectives", collectives), ("compressed training", training)]:
        output = run_script(title, script, folder)
        counts = re.search(r"(\d+) bytes instead of (\d+)", output)
        assert counts, output
        assert 0 < int(counts[1]) < int(counts[2]), output

    output = run("the benchmark", "dance bench --codec int8", folder)
    assert "int8" in output, output

    run_script("a GAN over two sites", gan, folder)
    assert (folder / "generator.pt").is_file()


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        for script in find_scripts(README.read_text()):
            run_script("a script of the README", script, Path(folder))
        try_uses(str(metadata("dance-gan").json["description"]), Path(folder))


if __name__ == "__main__":
    main()
