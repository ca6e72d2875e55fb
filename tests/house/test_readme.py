"""Python blocks of the README and the manual run as printed."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from processes import HANGS_S
from trainers import at_ranks

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]


def block(page: str, words: str) -> str:
    """Returns the Python block of a page that contains `words`."""
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    (found,) = (each for each in blocks if words in each)
    return str(found)


def run(script: str, folder: Path, *launcher: str) -> subprocess.CompletedProcess[str]:
    (folder / "script.py").write_text(script)
    done = subprocess.run(
        [sys.executable, *launcher, "script.py"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=HANGS_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


def _trainer(rank: int, lines: str, folder: str) -> tuple[Any, ...]:
    """Runs ``lines`` for 25 steps; returns the weights, the first and last loss, and what dance counted."""
    import torch
    import transformers

    import dance

    torch.manual_seed(rank)
    config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=64, n_layer=1, n_head=2)
    model = transformers.GPT2LMHeadModel(config)
    rows = (torch.arange(64)[:, None] + torch.arange(8)) % 16  # the task is to count
    data = [{"input_ids": row, "labels": row} for row in rows]
    options = {"use_cpu": True, "ddp_backend": "gloo", "report_to": [], "save_strategy": "no"}
    args = transformers.TrainingArguments(folder, max_steps=25, learning_rate=3e-3, **options)

    def loss() -> float:
        return model.eval()(input_ids=rows, labels=rows).loss.item()

    names = {"transformers": transformers, "dance": dance, "model": model, "args": args, "data": data}
    before = loss()
    exec(lines, names)
    (state,) = names["trainer"]._dance_attachment.states
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    return weights, before, loss(), state.stats()


def test_the_line_for_a_trainer_trains_one_model_with_few_bytes(tmp_path: Path) -> None:
    if find_spec("transformers") is None:
        pytest.skip("transformers is not installed")
    blocks = re.findall(r"```diff\n(.*?)```", (ROOT / "docs/other_models.md").read_text(), re.DOTALL)
    (diff,) = (each for each in blocks if "transformers.Trainer(" in each)
    lines = "\n".join(line[2:] for line in diff.splitlines() if not line.startswith("-"))
    first, second = (rank.found for rank in at_ranks(_trainer, lines, str(tmp_path)))
    assert first[0] == second[0]
    _, before, after, stats = second
    assert after < 0.75 * before
    assert stats["steps"] == 25
    assert stats["bytes_sent"] < 0.9 * stats["raw_bytes"]  # the rate starts low, and rises on this fast link


@pytest.mark.slow
def test_the_script_of_attach_prints_what_the_text_says(tmp_path: Path) -> None:
    launcher = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
    printed = run(block("docs/other_models.md", "DistributedSampler"), tmp_path, *launcher).stderr
    assert "optimizer.step() now keeps the weights a few updates ahead" in printed
    assert re.search(r"2 ranks train on [\d.]+ times as many examples per second", printed)


def test_encode_by_hand(tmp_path: Path) -> None:
    size, lost = run(block("docs/collectives.md", "encode_feedback"), tmp_path).stdout.splitlines()
    assert size == f"{64 + (1 << 20) + 4 * 4096} bytes for {4 << 20}"
    assert float(lost) <= 1e-6  # one rounding of float32 at values below 8


@pytest.mark.slow
def test_train_from_python(tmp_path: Path) -> None:
    script = block("docs/train.md", "result.bytes_sent")
    assert "rounds=300" in script
    printed = run(script.replace("rounds=300", "rounds=20"), tmp_path).stdout.split()
    assert int(printed[-1]) > 3.5 * int(printed[-2]) > 0  # no default codec is finer than int8
    assert (tmp_path / "runs" / "first" / "samples.png").is_file()
