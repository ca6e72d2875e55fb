"""What the commands say about a GPU that torch cannot use. A script stands in for `nvidia-smi`."""

import pytest
import torch

from dance.cli import main
from dance.gan.common import devices


@pytest.fixture
def machine(tmp_path, monkeypatch):
    def install(cuda, script):
        monkeypatch.setattr(torch.version, "cuda", cuda)
        if script:
            (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / "nvidia-smi").chmod(0o755)
        devices._warn_of_old_driver.cache_clear()

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return install


@pytest.mark.parametrize(
    ("cuda", "script", "words", "warns"),
    [
        ("13.0", "echo 550.54.15; echo 550.54.15", "driver 550, .* needs driver 580 .*/whl/cu126", True),
        ("12.6", "echo 470.256.02", "driver 470, .* needs driver 525 or newer; or use", True),
        ("13.2", "echo 580.65.06", "driver 580, .*CUDA_VISIBLE_DEVICES", False),
        ("13.0", "echo No devices were found; exit 6", "has no GPU.* needs driver 580", False),
        (None, "echo 550.54.15", "has a GPU .* for the CPU alone", False),
        (None, "", "has no GPU.* for the CPU alone", False),
    ],
)
def test_the_cause_is_named(machine, cuda, script, words, warns, caplog):
    machine(cuda, script)
    with pytest.raises(ValueError, match=words):
        devices.check_device("cuda")
    assert [devices.choose_device("auto", rank).type for rank in range(2)] == ["cpu", "cpu"]
    assert caplog.text.count("using the CPU") == warns


@pytest.mark.parametrize(
    "command",
    ["bench", "calibrate", "fit a", "fit a --dry-run", "learn run a", "sample run", "evaluate run", "train"],
)
def test_each_command_says_that_there_is_no_gpu(machine, command, capsys):
    machine(None, "")
    assert main([*command.split(), "--device", "cuda"]) != 0
    assert "this machine has no GPU" in capsys.readouterr().err
