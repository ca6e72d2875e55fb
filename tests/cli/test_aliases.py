"""`offline`, `private` and `thumbnails` mean `by-hand`, `moments` and `kinds`, and are never stored."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from dance import cli
from dance.cli.gans import TrainConfig
from dance.cli.parsing import parse
from dance.gan import ExpertsConfig, RunConfig
from dance.gan.builtin.compare.methods import parse_methods
from dance.gan.builtin.config.named_settings import apply_settings, read_config_file
from dance.gan.builtin.config.validation import validate

STORED = RunConfig(algorithm="moments", experts=ExpertsConfig(plan="kinds"))


@pytest.mark.parametrize("rest", [["--help"], ["plan", "--help"], ["summary"], ["sumary"]])
def test_offline_is_by_hand(rest: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    printed = []
    for command in ("offline", "by-hand"):
        with suppress(SystemExit):
            print(cli.main([command, *rest]))
        printed.append(capsys.readouterr())
    assert printed[0] == printed[1]
    cli.main(["--help"])
    assert "\n  offline " not in capsys.readouterr().out


def test_aliases_in_python_flags_and_files(tmp_path: Path) -> None:
    values = {"algorithm": "private", "experts": {"plan": "thumbnails"}}
    (tmp_path / "run.json").write_text(json.dumps(values))
    flags = ["--algorithm", "private", "--experts.plan", "thumbnails"]
    for config in (
        RunConfig(algorithm="private", experts=ExpertsConfig(plan="thumbnails")),
        replace(STORED, algorithm="private"),
        RunConfig.from_json(values),
        apply_settings(RunConfig(), read_config_file(tmp_path / "run.json")),
        parse(TrainConfig, "dance train", "", flags).run,
    ):
        assert config.to_json() == STORED.to_json()


def test_aliases_in_the_methods_of_a_comparison(tmp_path: Path) -> None:
    """Labels, and so folders, have the stored names too."""
    tables = [
        {"algorithm": "private", "epsilon": 0.5},
        {"algorithm": "experts", "experts.plan": "thumbnails"},
    ]
    (tmp_path / "methods.json").write_text(json.dumps(tables))
    stored = parse_methods(["moments:epsilon=0.5", "experts:experts.plan=kinds"])
    assert parse_methods(["private:epsilon=0.5", "experts:experts.plan=thumbnails"]) == stored
    assert parse_methods([str(tmp_path / "methods.json")]) == stored


def test_an_alias_belongs_to_one_setting_and_errors_list_the_stored_names() -> None:
    with pytest.raises(ValueError, match=r"unknown 'thumbnails'; choose from .*gaussians$"):
        validate(RunConfig.from_json({"algorithm": "thumbnails"}))
    with pytest.raises(ValueError, match=r"algorithm: unknown 'thumbnails'; choose from .*gaussians$"):
        parse_methods(["thumbnails"])
    with pytest.raises(ValueError, match=r"unknown 'private'; choose from features, kinds, none$"):
        parse_methods(["experts:experts.plan=private"])
