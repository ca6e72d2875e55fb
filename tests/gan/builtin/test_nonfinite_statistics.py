"""A statistic that is infinite or NaN stops neither a save, nor a resume, nor the other outputs of a run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dance.cli import main
from dance.gan.builtin.output import checkpoint

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]


@pytest.mark.parametrize("statistic", ["inf", "-inf", "nan"])
@pytest.mark.sampled(1)
def test_a_run_saves_resumes_and_reports(
    statistic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dance.gan.skew.skew", lambda *_: float(statistic))
    monkeypatch.setattr("dance.gan.builtin.output.collapse.variety", lambda _: float(statistic))
    monkeypatch.setattr("dance.gan.builtin.output.folder.measure_real_fid", lambda _: float(statistic))
    monkeypatch.chdir(tmp_path)
    flags = "--simulate --layout adaptive --d-nodes 2 --acgan.sync-period 2 --acgan.switch-after 8"
    assert main(f"train {flags} --rounds 6 --evaluate-images 20 --out run".split()) == 0
    assert main(["train", "--resume", "run", "--rounds", "10"]) == 0

    saved = checkpoint.load(checkpoint.find(Path("run")), 0)
    assert saved.round == 10
    summary = json.loads(Path("run/summary.json").read_text(), parse_constant=pytest.fail)
    assert summary["skew"] is None
    assert summary["switched"] == (8 if statistic == "inf" else None)
    for name in ("generator.safetensors", "curves.png", "samples.png", "sent.json"):
        assert Path("run", name).is_file()
