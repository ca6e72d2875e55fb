"""From given settings to those of a run: its algorithm, its learning rates, warnings, and paths."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from dance import cli
from dance.cli.help import describe_default
from dance.gan import AcganConfig, ExpertsConfig, FlganConfig, MdganConfig, RunConfig, run
from dance.gan.builtin.config import ALGORITHMS
from dance.gan.builtin.config.settings import IGNORED, OWN_SETTINGS, REFUSED
from dance.gan.builtin.launch.resolving import Images, resolve

pytestmark = [pytest.mark.usefixtures("one_thread"), pytest.mark.slow]


def _rates(config: RunConfig, *named: str) -> tuple[float, float]:
    found = resolve(config, named, choose=True).config
    return found.learning_rates()[::-1]


def test_new_experts_with_dcgan_learn_faster() -> None:
    dcgan = RunConfig(model="dcgan")
    assert _rates(dcgan) == _rates(replace(dcgan, algorithm="experts"), "algorithm") == (1e-3, 1e-3)
    assert _rates(replace(dcgan, g_learning_rate=3e-4), "g_learning_rate") == (1e-3, 3e-4)
    assert _rates(dcgan, "layout") == _rates(replace(dcgan, algorithm="md-gan"), "algorithm") == (2e-4, 2e-4)
    assert _rates(RunConfig(model="sngan")) == (2e-4, 2e-4)


@pytest.mark.released
def test_a_run_of_an_earlier_version_keeps_its_rates(tmp_path: Path) -> None:
    config = RunConfig(algorithm="experts", model="dcgan", channels=4, d_nodes=2, simulate=True, rounds=1)
    run(replace(config, evaluate_images=50, out=str(tmp_path)))  # as every earlier version begins it
    assert cli.main(["train", "--resume", str(tmp_path), "--rounds", "2", "--evaluate-images", "50"]) == 0
    assert json.loads((tmp_path / "summary.json").read_text())["rounds"] == 2
    assert RunConfig.from_json(json.loads((tmp_path / "config.json").read_text())).d_learning_rate is None


@pytest.mark.parametrize(
    ("settings", "algorithm", "flag"),
    [
        ({}, "experts", "the default"),
        ({"codecs": {"model": "int2"}}, "experts", "the default"),
        ({"codec": "auto", "round_ms": 50.0}, "experts", "the default"),
        ({"conditional": False, "delta": 1e-6}, "experts", "the default"),
        ({"d_nodes": 1, "experts": ExpertsConfig(distil=2)}, "experts", "the default"),
        ({"layout": "adaptive"}, "ac-gan", "--layout"),
        ({"conditional": True}, "ac-gan", "--conditional"),
        ({"codecs": {"image": "int8"}}, "ac-gan", "--codecs image"),
        ({"megabytes": 3.0}, "ac-gan", "--megabytes"),
        ({"d_nodes": 1}, "ac-gan", "--d-nodes 1"),
        ({"flgan": FlganConfig(epochs=2), "conditional": True}, "fl-gan", "--flgan.epochs"),
        ({"mdgan": MdganConfig(period=3), "stack": "on"}, "md-gan", "--mdgan.period"),
        ({"mdgan": MdganConfig(period=3), "topology": "ring"}, "ac-gan", "--topology"),
        ({"epsilon": 2.0}, "moments", "--epsilon"),
    ],
)
def test_the_algorithm_is_the_first_that_fits_and_the_reason_names_the_flag(
    settings: dict[str, Any], algorithm: str, flag: str
) -> None:
    found = resolve(RunConfig(**settings), settings, choose=True)
    assert found.config.algorithm == algorithm
    assert algorithm in found.reason
    assert flag in found.reason


@pytest.mark.parametrize(
    ("settings", "flags"),
    [
        *(({"algorithm": name}, []) for name in ALGORITHMS),
        ({"flgan": FlganConfig(epochs=2), "topology": "ring"}, ["--flgan.epochs"]),
        ({"algorithm": "experts", "topology": "ring", "delta": 1e-6}, ["--delta", "--topology"]),
        ({"algorithm": "standalone", "codec": "int8"}, ["--codec"]),
        ({"algorithm": "gaussians", "rounds": 500}, ["--rounds"]),
        ({"epsilon": 1.0, "g_learning_rate": 0.1}, ["--g-learning-rate"]),
        ({"codec": "int8", "codecs": {"image": "fp16"}, "round_ms": 5.0}, ["--codecs", "--round-ms"]),
        ({"acgan": AcganConfig(pipeline=True), "simulate": True}, ["--acgan.pipeline"]),
        ({"channels": 8, "gradient_penalty": 1.0}, ["--channels", "--gradient-penalty"]),
        ({"generator": "dcgan", "channels": 8, "g_widths": (8,), "d_widths": (8,)}, ["--g-widths"]),
    ],
)
def test_a_setting_without_effect_is_named(settings: dict[str, Any], flags: list[str]) -> None:
    assert [text.split()[0] for text in resolve(RunConfig(**settings)).warnings] == flags


def test_records_name_real_settings() -> None:
    assert {*OWN_SETTINGS} == {*ALGORITHMS}
    for names in (*OWN_SETTINGS.values(), *IGNORED.values(), *REFUSED.values()):
        assert {*names} <= vars(RunConfig()).keys()


def test_flags_merge_into_a_file_whose_paths_may_begin_at_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text(
        'out = "~/first"\nrounds = 2\nd_nodes = 2\nsimulate = true\nevaluate_images = 50\n'
        'codecs.centre = "fp16"\ncodecs.model = "none"\nexperts.plan = "kinds"\n'
    )
    flags = "--codecs", "model=int8", "--experts.batches", "1", "--experts.no-previews"
    assert cli.main(["train", "--config", "~/run.toml", *flags]) == 0
    assert "algorithm: experts" in capsys.readouterr().out
    used = RunConfig.from_json(json.loads((tmp_path / "first" / "config.json").read_text()))
    assert used.codecs == {"centre": "fp16", "model": "int8"}
    assert used.experts == ExpertsConfig(plan="kinds", batches=1)
    assert (tmp_path / "first" / "generator.pt2").exists()
    assert cli.main(["sample", "~/first", "-n", "1", "--out", "~/one.png"]) == 0
    assert {path.name for path in tmp_path.iterdir()} >= {"first", "one.png"}
    assert not (tmp_path / "~").exists()


@pytest.mark.parametrize("shape", [(1, 8, 8), (3, 16, 16), (3, 64, 64)])
def test_a_flag_with_its_printed_default_changes_neither_algorithm_nor_model(
    shape: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dance.gan.builtin.launch.resolving.resnet18", lambda: None)

    def chosen(*named: str) -> RunConfig:
        return resolve(RunConfig(), named, choose=True, images=Images(shape)).config

    usual, default = chosen(), RunConfig()
    groups = {f"{name}.": own for name, own in vars(default).items() if is_dataclass(own)}
    for prefix, settings in {"": default, **groups}.items():
        for field in fields(settings):
            if field.name == "algorithm" or field.default in (None, (), False, MISSING):  # none is printed
                continue
            text, found = (
                describe_default(prefix + field.name, str(field.default)),
                chosen(prefix + field.name),
            )
            if text.startswith("default: "):
                assert (found.algorithm, found.model) == (usual.algorithm, usual.model), field.name
            elif not text.startswith("default for networks: "):
                assert found.algorithm in text, field.name
            if field.name not in ("model", "rounds") and (value := getattr(usual, field.name, None)):
                assert prefix or f": {value}" in text, field.name  # the value of a run without the flag


def test_the_help_says_for_which_runs_a_default_holds(capsys: pytest.CaptureFixture[str]) -> None:
    with suppress(SystemExit):
        cli.main(["train", "--help"])
    text = " ".join(capsys.readouterr().out.split())
    assert "(default for networks: 2000)" in text
    assert "(default for networks: mlp)" in text


def test_the_stack_of_earlier_versions_is_accepted_with_a_warning() -> None:
    found = resolve(RunConfig(simulate=True, stack="auto"), ["simulate", "stack"], choose=True)
    assert found.config.algorithm == "ac-gan"
    assert found.warnings == ("--stack has no effect: simulated nodes compute one by one; drop it",)
