"""The benchmark of `lossless` beside other libraries counts bytes correctly and notices a wrong result."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file

import dance
from benchmarks.kernels import lossless


def test_sizes_are_those_of_packets_and_wrong_bits_fail(tmp_path, capsys, monkeypatch):
    matrix = torch.randn(64, 512, generator=torch.Generator().manual_seed(0)).bfloat16()
    save_file({"w": matrix, "bias": matrix[0].clone(), "other": matrix.float()}, tmp_path / "model")
    arguments = ["--model", str(tmp_path / "model"), "--rounds", "2"]
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    assert lossless.main(arguments) == 0
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| dance")]
    size = dance.encode(matrix.flatten(), "lossless").nbytes / matrix.nbytes
    assert [float(row.split("|")[2]) for row in rows] == pytest.approx([size] * 2, abs=5e-5)

    monkeypatch.setitem(lossless.LIBRARIES, "lossy", ("numpy", lambda: (lambda x: x >> 1, lambda x: x << 1)))
    assert lossless.main(arguments) == 1
    assert "lossy (NOT EXACT)" in capsys.readouterr().out
