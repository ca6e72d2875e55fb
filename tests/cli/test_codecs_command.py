"""`dance codecs`: errors that follow from the data, files of every kind, and the table of the manual."""

from __future__ import annotations

import argparse
import json
import re
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest

import dance
from dance import cli
from dance.bench.tensor_files import read_floats
from dance.cli import codecs
from dance.cli.codecs import CodecsConfig
from dance.cli.help import format_help
from dance.cli.parsing import parse

torch = pytest.importorskip("torch")
safetensors = pytest.importorskip("safetensors.torch")

# Of equal magnitudes `sign` loses nothing, and a quarter of the elements leaves sqrt(3/4) of the norm.
SIGNS = np.where(np.random.default_rng(0).random((64, 128)) < 0.5, -3.0, 3.0).astype(np.float32)
FLAGS = ("--no-speed", "--codec", "sign", "topk:ratio=0.25")


def write(path: Path, kind: str) -> Path:
    file = path / f"gradients{kind}"
    halves = [torch.from_numpy(SIGNS[:32]), torch.from_numpy(SIGNS[32:]).bfloat16()]
    named = {"a": halves[0], "b": halves[1], "steps": torch.arange(5)}
    if kind == ".npy":
        np.save(file, SIGNS.astype(np.float64))
    elif kind == ".npz":
        np.savez(file, a=SIGNS[:32], b=SIGNS[32:].astype(np.float16), steps=np.arange(5))
    elif kind == ".pt":
        torch.save({"model": named, "lr": 0.1, "more": [halves[0].double()]}, file)
    else:
        safetensors.save_file(named, file)
    return file


@pytest.mark.parametrize("kind", [".npy", ".npz", ".pt", ".safetensors"])
def test_errors_on_a_users_tensors(kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["codecs", "--data", str(write(tmp_path, kind)), *FLAGS]) == 0
    head, _, topk, sign, *_ = capsys.readouterr().out.splitlines()
    column = [cell.strip() for cell in head.split("|")].index("your data")
    assert [line.split("|")[column].strip() for line in (topk, sign)] == ["0.866", "0"]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_sizes_are_those_of_a_users_tensors_in_their_dtype(dtype, tmp_path):
    x = torch.randn(300, 200, generator=torch.Generator().manual_seed(0)).to(dtype).T
    torch.save({"w": x, "step": torch.tensor(1e6)}, path := tmp_path / "weights.pt")
    rows = {row.codec: row for row in codecs.compare(CodecsConfig(speed=False), codecs.make_data([path]))}
    assert (
        rows["lossless"].bits["your data"] == 8 * dance.encode(x.contiguous(), "lossless").nbytes / x.numel()
    )
    assert rows["lossless"].errors["your data"] == 0


class Settings:
    """A user's class, whose code must not run."""

    def __init__(self) -> None:
        self.lr = 0.1

    def __setstate__(self, state: object) -> None:
        pytest.fail("the checkpoint's code has run")


@pytest.mark.parametrize("is_zip", [True, False])
def test_a_checkpoint_gives_its_tensors_without_running_its_code(is_zip: bool, tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    checkpoint = {"state_dict": {"w": torch.from_numpy(SIGNS)}, "args": argparse.Namespace(lr=0.1)}
    torch.save(checkpoint, path, _use_new_zipfile_serialization=is_zip)
    if is_zip or torch.__version__ < "2.16":  # its safe loader takes only zip files
        np.testing.assert_array_equal(read_floats([path]), SIGNS.ravel())

    checkpoint["more"] = [Settings(), tmp_path, np.float64(0.5), np.arange(3), defaultdict(list, loss=[1.0])]
    torch.save(checkpoint, path, _use_new_zipfile_serialization=is_zip)
    if is_zip:
        notes: list[str] = []
        np.testing.assert_array_equal(read_floats([path], notes.append), SIGNS.ravel())
        assert "Settings" in notes[0]
    else:
        with pytest.raises(ValueError, match="without running code; save only tensors"):
            read_floats([path])


def test_files_without_floats_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    np.save(tmp_path / "whole.npy", np.arange(9))
    np.save(tmp_path / "bad.npy", np.array([1.0, np.nan]))
    np.save(tmp_path / "objects.npy", np.array([{}], dtype=object), allow_pickle=True)
    for name in ("text.npy", "text.pt", "text.safetensors", "text.csv"):
        (tmp_path / name).write_text("0.1,0.2")
    for name, says in (
        ("whole.npy", "no floating-point numbers"),
        ("bad.npy", "NaN or infinity"),
        ("objects.npy", "cannot be read"),
        ("text.npy", "cannot be read"),
        ("text.pt", "cannot be read"),
        ("text.safetensors", "cannot be read"),
        ("text.csv", "expected .npy, .npz, .pt, .ckpt or .safetensors"),
    ):
        assert cli.main(["codecs", "--data", str(tmp_path / name), *FLAGS]) == 2, name
        error = capsys.readouterr().err
        assert says in error, error
        assert name in error or "bad" in name
        assert error.count("\n") == 1
    assert cli.main(["codecs", "--data", str(tmp_path / "none.npy"), *FLAGS]) == 1


def test_the_page_has_the_figures_that_depend_on_no_machine() -> None:
    """All but the speeds: bits, errors, and whether feedback is needed."""
    page = (Path(__file__).parents[2] / "docs" / "collectives.md").read_text()

    def cells(line: str) -> list[str]:
        return re.sub(r"\s*\|\s*", "|", line)[1:-1].split("|")

    table = codecs.table(codecs.compare(CodecsConfig(speed=False), codecs.make_data([]))).splitlines()
    shown = [cells(line) for line in page.partition("\n| codec ")[2].splitlines()]
    documented = {line[0]: line[1:5] for line in shown if len(line) == 5}
    for line in table[2:]:
        codec, *figures = cells(line)
        assert documented[codec] == figures, f"docs/collectives.md: run `dance codecs` again: {codec}"


@pytest.mark.parametrize("flag", ["--speed", "--no-speed"])
def test_a_flag_that_is_on_by_default_has_both_forms(flag: str) -> None:
    assert parse(CodecsConfig, "dance codecs", "", [flag]).speed == (flag == "--speed")
    assert flag in format_help(CodecsConfig, "dance codecs", "")


def test_the_plot_shows_the_bits_and_errors_of_a_users_tensors(tmp_path):
    from dance.cli.codecs_plot import draw_errors

    data = codecs.make_data([write(tmp_path, ".npy")])
    rows = codecs.compare(CodecsConfig(codec=("none", "sign", "topk:ratio=0.25"), speed=False), data)
    axes = draw_errors(rows, codecs.trace_rice(data)).axes[-1]
    assert axes.get_title() == "your data"
    curve, topk = axes.lines  # the others are exact
    bits = 8 * dance.encode(SIGNS, "topk:ratio=0.25").nbytes / SIGNS.size
    assert topk.get_xydata().tolist() == [pytest.approx([bits, 0.75**0.5], rel=0.01)]
    assert curve.get_xdata()[0] > curve.get_xdata()[-1]


@pytest.mark.parametrize("scale", [0.0, 1.0])
def test_the_plot_is_written(scale, tmp_path):
    np.save(tmp_path / "x.npy", scale * SIGNS)
    plot = tmp_path / "errors.png"
    assert cli.main(["codecs", "--data", str(tmp_path / "x.npy"), "--plot", str(plot), *FLAGS]) == 0
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_bench_takes_a_users_tensors_at_any_size(tmp_path, capsys):
    flags = ["--codec=sign", "--operation=encode", "--numel", "1Ki", "64Ki", "--repetitions=1", "--json"]
    assert cli.main(["bench", "--data", str(write(tmp_path, ".pt")), *flags]) == 0
    assert [result["relative_error"] for result in json.loads(capsys.readouterr().out)["results"]] == [0, 0]
