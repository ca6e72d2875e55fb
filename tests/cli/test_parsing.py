"""The parser of all commands: the forms in which a value may be written, and its errors."""

from __future__ import annotations

import shlex
from operator import attrgetter
from typing import Any

import pytest

from dance.cli.gans import TrainConfig
from dance.cli.parsing import build_config, parse, read_flags
from dance.cli.sample import SampleConfig
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.settings import AcganConfig, FlganConfig

FILE = RunConfig(
    seed=7, mirror=True, image_size=32, flgan=FlganConfig(epochs=3), acgan=AcganConfig(sectors=True)
)


@pytest.mark.parametrize(
    ("line", "path", "value"),
    [
        ("--d-nodes 3", "d_nodes", 3),
        ("--d_nodes=3", "d_nodes", 3),
        ("--out=a_b=c", "out", "a_b=c"),
        ("--seed 1 --seed 2", "seed", 2),
        ("--g-widths 1 --g-widths 2 3", "g_widths", (2, 3)),
        ("--image-range -1e3 -.5", "image_range", (-1000.0, -0.5)),
        ("--image-range=0 1", "image_range", (0.0, 1.0)),
        ("--image-size None", "image_size", None),
        ("--data None", "data", "None"),
        (
            "--codecs image=int4:block=64 feedback=sign",
            "codecs",
            {"image": "int4:block=64", "feedback": "sign"},
        ),
        ("--codecs image=int4 --seed 1 --codecs=gossip=sign", "codecs", {"image": "int4", "gossip": "sign"}),
        ("--image-range None", "image_range", None),
        ("-o here", "out", "here"),
        ("--simulate", "simulate", True),
        ("--no-mirror", "mirror", False),
        ("--no-mirror --mirror", "mirror", True),
        ("--acgan.no-sectors", "acgan.sectors", False),
    ],
)
def test_a_flag_sets_its_field_with_or_without_a_file_of_defaults(line: str, path: str, value: Any) -> None:
    for default in (None, TrainConfig(run=FILE)):
        run = build_config(
            TrainConfig, read_flags(TrainConfig, "dance train", "", shlex.split(line)), default
        ).run
        assert attrgetter(path)(run) == value
        assert run.flgan.epochs == (RunConfig() if default is None else FILE).flgan.epochs


@pytest.mark.parametrize("line", ["r -n 5", "-n 5 r", "--number=5 r", "-n 5 -- r"])
def test_a_positional_argument_may_stand_anywhere(line: str) -> None:
    assert parse(SampleConfig, "dance sample", "", line.split()) == SampleConfig(run="r", number=5)


@pytest.mark.parametrize(
    ("kind", "line", "words"),
    [
        (TrainConfig, "--round 3", "unknown option '--round'; did you mean '--rounds'?"),
        (TrainConfig, "--rounds 1e3", "--rounds: invalid int value: '1e3'"),
        (TrainConfig, "--rounds", "--rounds: expected one argument"),
        (TrainConfig, "--layout adaptiv", "--layout: invalid choice: 'adaptiv'"),
        (TrainConfig, "--image-range 1", "--image-range: expected 2 values, got 1"),
        (TrainConfig, "--image-range None 1", "--image-range: expected None alone"),
        (TrainConfig, "--codecs int4", "--codecs: expected KIND=CODEC such as image=int4, got 'int4'"),
        (TrainConfig, "--simulate True", "unexpected argument 'True'"),
        (SampleConfig, "-n 5", "required: RUN"),
    ],
)
def test_an_error_is_one_line_that_names_the_value(
    kind: Any, line: str, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as stop:
        parse(kind, "dance x", "", line.split())
    (said,) = capsys.readouterr().err.splitlines()
    assert stop.value.code == 2
    assert said.startswith("dance x: ")
    assert words in said
