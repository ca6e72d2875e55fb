"""Every example runs as its own docstring says."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import runpy
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path
from unittest import mock

import pytest
from ports import reserved_port
from processes import run_ranks, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
# The demo has a test below, and the example with two commands has one in tests/patches/test_serving.py.
EXAMPLES = sorted(
    path for path in (ROOT / "examples").glob("*.py") if not path.stem.startswith(("demo", "serve"))
)
RANKS = "--nproc-per-node"


def command(example: Path) -> list[str]:
    """The line of the docstring that runs it."""
    name = example.relative_to(ROOT)
    found = re.findall(
        rf"^ +((?:torchrun|python) .*{re.escape(str(name))}.*)$", example.read_text(), re.MULTILINE
    )
    assert found, f"{name}: the docstring lacks the command that runs it"
    return shlex.split(found[0])


def run_rank(rank: int, example: str, world: int, port: int, arguments: list[str]) -> str:
    """Runs a rank as torchrun does, but in a process that has torch already: its import takes seconds."""
    import torch.distributed as dist

    dist.barrier()  # else one rank may leave while the other still connects
    dist.destroy_process_group()  # the test bed's; the example makes its own
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(world), LOCAL_WORLD_SIZE=str(world)
    )
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    sys.argv = [example, *arguments]
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        variables = runpy.run_path(example, run_name="__main__")
    if "gan" in variables:  # a forked process ends without the handlers of atexit
        variables["gan"].close()
    return printed.getvalue()


def run(example: Path, *more: str) -> list[str]:
    """Returns what each rank printed."""
    words = [*command(example), *more]
    if words[0] == "python":
        done = subprocess.run(
            [sys.executable, *words[1:]], cwd=ROOT, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return [done.stdout]
    world = int(words[words.index(RANKS) + 1])
    arguments = words[words.index(str(example.relative_to(ROOT))) + 1 :]
    with reserved_port() as port:
        return run_ranks(run_rank, world, str(example), world, port, arguments)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.stem)
@pytest.mark.sampled(6)
def test_it_runs(example: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if example.stem == "points_sites":  # it writes into the current folder
        monkeypatch.chdir(tmp_path)
    if example.stem.startswith("fsdp") and tuple(map(int, version("torch").split(".")[:2])) < (2, 9):
        pytest.skip("this torch has no custom collectives in FSDP")
    more = {
        "dcgan_sites": ["--epochs=1", f"--out={tmp_path}/generator.pt"],
        "elastic_ddp": [f"--checkpoint={tmp_path}/digits.pt"],
        "elastic_training": ["--folder", str(tmp_path)],
        "follow_weights": ["--steps=3"],
        "trainer_gpt2": ["--steps=6", f"--out={tmp_path}"],
    }
    printed = run(example, *more.get(example.stem, []))
    assert printed[0].strip()
    CHECKS.get(example.stem, lambda printed: None)(printed)


def gossip_classifier(printed: list[str]) -> None:
    for line in printed:
        accuracy, sent, raw = re.findall(r"accuracy ([\d.]+), (\d+) bytes sent instead of (\d+)", line)[0]
        # A rank has seen at most four of the ten kinds of digits.
        assert float(accuracy) > 0.6
        assert int(raw) > 20 * int(sent)


def all_reduce_by_hand(printed: list[str]) -> None:
    lines = printed[0].splitlines()
    assert len(lines) == 4
    assert len({re.findall(r"checksum (\w+)", line)[0] for line in lines}) == 1
    for line in lines:
        # Each of two roundings of normal data to int8 loses half a step of max / 127 at most; max < 6.
        assert 0.0 < float(re.findall(r"error ([\d.]+)", line)[0]) < 2 * 6 / 254
        assert int(re.findall(r"(\d+) bytes", line)[0]) < 2 * 3 / 4 * 1_000_003 * 1.02 + 6 * 64


def which_codec(printed: list[str]) -> None:
    rows = [line.split() for line in printed[0].splitlines()]
    assert {"none", "int8:block=256"} <= {row[0] for row in rows}
    chosen = [row for row in rows if row[-1] == "chosen"]
    assert len(chosen) == 1
    assert chosen[0][0] != "none"  # at 100 Mbit/s


def saved(line: str) -> float:
    return float(re.findall(r"\(([\d.]+)x less\)", line)[0])


def ddp_cnn(printed: list[str]) -> None:
    *_, last = printed[0].splitlines()
    assert float(re.findall(r"accuracy ([\d.]+)", last)[0]) > 0.8
    assert saved(last) > 3.0


def gan_two_ddp(printed: list[str]) -> None:
    *steps, last = printed[0].splitlines()
    assert len(steps) == 3
    assert "nan" not in printed[0]
    assert saved(last) > 2.0


def fsdp_mlp(printed: list[str]) -> None:
    *steps, last = printed[0].splitlines()
    assert len(steps) == 3
    assert float(re.findall(r"accuracy ([\d.]+)", last)[0]) > 0.8
    assert saved(last) > 3.0  # int8 both ways, but for the last layer, which is below min_bytes


def local_sgd_mlp(printed: list[str]) -> None:
    *steps, last = printed[0].splitlines()
    assert len(steps) == 12
    assert float(re.findall(r"accuracy ([\d.]+)", last)[0]) > 0.8
    # Twelve messages of under a third of a model and one copy at the start, instead of 120 models.
    assert saved(last) > 120 / (12 / 3 + 1)


def elastic_training(printed: list[str]) -> None:
    """A killed rank changes nothing but the time."""
    begun, ended = printed[0].splitlines()
    assert begun == "2 ranks begin after step 0"
    with tempfile.TemporaryDirectory() as folder:
        words = [*command(ROOT / "examples" / "elastic_training.py"), "--folder", folder]
        torchrun = [sys.executable, "-m", "torch.distributed.run", *words[1:]]
        environment = {**os.environ, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        job = subprocess.Popen(
            torchrun,
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        wait_for(lambda: bool(list(Path(folder).glob("step-00000040/rank-0001.json"))), job)
        ranks = Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text().split()
        os.kill(int(ranks[-1]), signal.SIGKILL)
        lines = job.communicate()[0].splitlines()
    assert job.returncode == 0, lines
    assert lines.count(begun) == 1
    again = [int(line.rpartition(" ")[2]) for line in lines if line.startswith("2 ranks begin after step")]
    assert len(again) == 2
    assert again[1] >= 40
    assert ended in lines


def elastic_local_sgd(printed: list[str]) -> None:
    for text in printed:
        begun, ended = text.splitlines()
        assert begun == "round 1: nodes (0, 1) train"
        assert float(ended.removeprefix("accuracy ")) > 0.8


def elastic_lowrank(printed: list[str]) -> None:
    assert printed[0] == printed[1]
    steps, accuracy = printed[0].splitlines()
    assert steps == "steps by node: {0: 100, 1: 100}"
    assert float(accuracy.removeprefix("accuracy ")) > 0.8


def elastic_ddp(printed: list[str]) -> None:
    *_, last_line = printed[0].splitlines()
    assert float(last_line.removeprefix("epoch 4: nodes (0, 1), accuracy ")) > 0.8


def trainer_gpt2(printed: list[str]) -> None:
    assert Path(printed[0].rpartition("the model is in ")[2].strip(), "model.safetensors").is_file()


def scores(name: str, printed: list[str]) -> tuple[float, list[float]]:
    """Returns the held-out score of all sites together, and that of each alone."""
    alone = []
    for site in "012":
        with contextlib.redirect_stdout(io.StringIO()) as text, mock.patch("sys.argv", ["", "--site", site]):
            runpy.run_path(str(ROOT / "examples" / f"{name}.py"))["gan"].close()
        alone.append(float(text.getvalue().split()[-1]))
    return float(printed[0].split()[-1]), alone


def table_sites(printed: list[str]) -> None:
    together, alone = scores("table_sites", printed)
    assert together > statistics.mean(alone)  # by 0.1; the best site is too close for a chaotic run


def translation_sites(printed: list[str]) -> None:
    together, alone = scores("translation_sites", printed)
    assert together < min(alone)


def gan_accelerate(printed: list[str]) -> None:
    shares = map(float, printed[0].split()[-2:])
    assert min(shares) > 0.2  # each cluster should get a half; a site alone gives the other one nothing


def gan_lightning(printed: list[str]) -> None:
    gan_accelerate(printed)


CHECKS = {
    each.__name__: each
    for each in (
        gossip_classifier,
        all_reduce_by_hand,
        which_codec,
        ddp_cnn,
        gan_two_ddp,
        gan_accelerate,
        gan_lightning,
        fsdp_mlp,
        local_sgd_mlp,
        elastic_training,
        elastic_local_sgd,
        elastic_ddp,
        elastic_lowrank,
        trainer_gpt2,
        table_sites,
        translation_sites,
    )
}


@pytest.mark.parametrize(
    ("example", "arguments", "says"),
    [
        ("all_reduce_by_hand", ["--codec", "int9"], "unknown codec 'int9'; did you mean int8"),
        ("which_codec", ["--mbps", "0"], "--mbps: expected a rate above 0, got 0.0"),
    ],
)
def test_wrong_arguments_are_told(example: str, arguments: list[str], says: str) -> None:
    done = subprocess.run(
        [sys.executable, f"examples/{example}.py", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode != 0
    assert says in done.stderr


@pytest.mark.slow
@pytest.mark.processes
def test_the_demo_follows_the_link_and_draws_its_picture(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "examples" / "demo.py"), "--epochs=12", f"--out={tmp_path}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r" of 10 ", done.stdout)) == 5
    assert (tmp_path / "demo.png").read_bytes().startswith(b"\x89PNG")
    history = json.loads((tmp_path / "rank-1.json").read_text())
    assert history[-1]["step"] == 12 * 11
    assert {"lag", "image_bits", "feedback_bits"} <= history[-1].keys()
    slow_rates = [row["mbps"] for row in history if row["seconds"] < 5]
    assert not any(mbps > 10 * 2 for mbps in slow_rates[-1:])  # a busy machine only lowers the estimate


def test_there_are_examples_of_each_kind() -> None:
    assert set(CHECKS) <= {example.stem for example in EXAMPLES}
