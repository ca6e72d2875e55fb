"""What a bad run is told, before any process starts, and what a config keeps."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dance
from dance.errors import DanceError
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, Loss, RunConfig, run
from dance.gan.builtin.config.named_settings import apply_settings, parse_setting, read_config_file
from dance.gan.builtin.config.validation import check_world_size, validate
from dance.gan.builtin.run import train
from dance.policy import Fixed


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"algorithm": "wgan"}, ["wgan", "ac-gan", "standalone"]),
        ({"d_nodes": 0}, ["--d-nodes", "0"]),
        ({"g_nodes": 0}, ["--g-nodes", "0"]),
        ({"algorithm": "md-gan", "g_nodes": 2}, ["--g-nodes", "2", "--g-nodes 1"]),
        ({"partition": "by-colour"}, ["by-colour", "iid", "classes:2", "dirichlet:0.2"]),
        ({"partition": "classes:x"}, ["classes:x"]),
        ({"partition": "dirichlet:-1"}, ["dirichlet:-1"]),
        ({"codecs": {"gossip": "zip"}}, ["--codecs gossip", "zip", "sign"]),
        ({"codec": "int8:block=7"}, ["codec", "7"]),
        ({"codecs": {"image": "zip"}}, ["--codecs image", "zip"]),
        ({"codecs": {"average": "int8"}}, ["--codecs", "ac-gan", "average", "gossip, model"]),
        ({"algorithm": "md-gan", "codecs": {"image": "zip"}}, ["--codecs image", "zip"]),
        ({"topology": "tree"}, ["topology", "tree", "ring"]),
        ({"topology": "one_peer_exponential", "d_nodes": 3}, ["3", "power of two"]),
        ({"layout": "rows"}, ["layout", "rows", "model-parallel"]),
        ({"layout": "data-parallel", "g_nodes": 2}, ["--g-nodes", "2", "model-parallel"]),
        ({"layout": "adaptive", "g_nodes": 2}, ["--g-nodes", "model-parallel"]),
        ({"layout": "data-parallel", "topology": "ring"}, ["--topology", "gossip-gan"]),
        (
            {"layout": "data-parallel", "acgan": AcganConfig(feedback_weights="f2a")},
            ["--acgan.feedback-weights: f2a", "--layout model-parallel"],
        ),
        ({"d_optimizer": "lion"}, ["--d-optimizer", "lion", "adam, sgd"]),
        ({"d_optimizer": "block-adam"}, ["--d-optimizer", "block-adam", "adam, sgd"]),
        ({"rounds": 0}, ["rounds", "0"]),
        ({"batch_size": 0}, ["--batch-size", "0"]),
        ({"d_learning_rate": -1.0}, ["--d-learning-rate", "-1.0", "> 0"]),
        ({"g_learning_rate": float("inf")}, ["--g-learning-rate", "inf"]),
        ({"evaluate_images": 1}, ["--evaluate-images", "2", "1"]),
        ({"ema": 1.0}, ["ema", "1.0"]),
        ({"beta1": 1.5}, ["beta1", "1.5"]),
        ({"compute": "20ms"}, ["--compute", "20ms", "--simulate"]),
        ({"algorithm": "experts", "links": "10mbit"}, ["links", "10mbit", "--simulate"]),
        ({"links": "fast", "simulate": True}, ["fast", "10mbit"]),
        ({"acgan": AcganConfig(period=0)}, ["acgan.period", "0"]),
        ({"acgan": AcganConfig(switch_above=float("nan"))}, ["--acgan.switch-above", "nan"]),
        ({"d_decay_rounds": -1}, ["--d-decay-rounds", "-1"]),
        ({"device": "cuda"}, ["device", "cuda", "cpu"]),
        ({"algorithm": "gossip-gan", "g_nodes": 2}, ["--g-nodes", "2", "--g-nodes 1"]),
        ({"flgan": FlganConfig(weights="votes")}, ["flgan.weights", "votes", "fegan"]),  # type: ignore[arg-type]
        ({"gossipgan": GossipganConfig(period=0)}, ["gossipgan.period", "0"]),
    ],
)
def test_a_bad_value_is_named_with_its_remedy(changes: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(ValueError, match=r"[a-z]") as caught:
        validate(replace(RunConfig(), **changes))
    for word in words:
        assert word in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"batch_size": 500}, ["500", "449", "--batch-size", "--d-nodes"]),
        ({"algorithm": "standalone", "batch_size": 500}, ["2000", "1797"]),
        ({"partition": "classes:2"}, ["classes:2", "classes:3"]),
        ({"data": "no-such-data"}, ["no-such-data", "digits"]),
        ({"resume": "no-such-run"}, ["no-such-run"]),
    ],
)
def test_a_run_that_cannot_be_is_refused_before_any_process_starts(
    changes: dict[str, Any], words: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "dance.gan.builtin.launch.processes.launch_ranks",
        lambda *_, **__: pytest.fail("a process was started"),
    )
    with pytest.raises((ValueError, DanceError)) as caught:
        run(replace(RunConfig(), **changes))
    for word in words:
        assert word in str(caught.value)


def test_a_world_of_another_size_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "3")
    with pytest.raises(ValueError, match=r"3 processes.*needs 5.*--nproc-per-node 5"):
        check_world_size(RunConfig())
    check_world_size(RunConfig(d_nodes=2))
    with pytest.raises(ValueError, match=r"simulate.*torchrun started 3"):
        check_world_size(RunConfig(simulate=True))


def test_a_config_survives_json() -> None:
    config = RunConfig(g_widths=(7, 5), acgan=AcganConfig(period=3), codecs={"image": "int8"}, resume="there")
    assert RunConfig.from_json(config.to_json()) == config
    with pytest.raises(ValueError, match="colour"):
        RunConfig.from_json({"colour": 1})
    with pytest.raises(ValueError, match="d-widths: expected a list, got 5"):
        validate(RunConfig.from_json({"d_widths": 5}))
    with pytest.raises(ValueError, match="codecs: expected an object, got 'int8'"):
        validate(RunConfig.from_json({"codecs": "int8"}))


def test_the_baselines_lose_nothing_unless_a_codec_is_named() -> None:
    for algorithm in ("md-gan", "fl-gan", "gossip-gan"):
        config = RunConfig(algorithm=algorithm)
        codecs = config.attach_codec()
        del codecs["input"]  # the noise is drawn in the precision of that codec
        assert set(codecs.values()) <= {"none", "lossless"}
        assert replace(config, codecs={"model": "int8"}).attach_codec()["model"] == "int8"
        assert replace(config, codec="auto", codecs={"model": "int8"}).attach_codec() == "auto"


@pytest.mark.parametrize(
    ("earlier", "algorithm", "codecs"),
    [
        ({"image_codec": "int8"}, "ac-gan", {"image": "int8"}),
        ({"feedback_codec": "int8"}, "ac-gan", {"feedback": "int8"}),
        ({"gossip_codec": "int8"}, "ac-gan", {"gossip": "int8"}),
        ({"acgan": {"sync_codec": "int8"}}, "ac-gan", {"model": "int8"}),
        ({"feedback_codec": "int8:block=image"}, "ac-gan", {"feedback": "int8"}),
        ({"mdgan": {"image_codec": "int8"}}, "md-gan", {"image": "int8"}),
        ({"mdgan": {"feedback_codec": "int8"}}, "md-gan", {"feedback": "int8"}),
        ({"mdgan": {"swap_codec": "int8"}}, "md-gan", {"model": "int8"}),
        ({"flgan": {"up_codec": "int8"}}, "fl-gan", {"model": "int8"}),
        ({"gossipgan": {"codec": "int8"}}, "gossip-gan", {"model": "int8"}),
    ],
)
def test_saved_settings_of_single_codecs_become_codecs(
    earlier: dict[str, Any], algorithm: str, codecs: dict[str, str], tmp_path: Path
) -> None:
    for reader in ("ac-gan", "md-gan", "fl-gan", "gossip-gan"):
        saved = {**RunConfig(algorithm=reader).to_json(), **earlier}
        expected = RunConfig(algorithm=reader, codecs=codecs if reader == algorithm else {})
        assert RunConfig.from_json(saved) == expected
        (tmp_path / "config.json").write_text(json.dumps(saved))
        assert apply_settings(RunConfig(), read_config_file(tmp_path / "config.json")) == expected


def test_saved_codecs_take_precedence_and_saved_defaults_add_none() -> None:
    saved = {"codecs": {"image": "int2"}, "image_codec": "int8", "feedback_codec": "sign:block=image"}
    assert RunConfig.from_json(saved).codecs == {"image": "int2"}


def test_a_pickled_config_keeps_its_single_codecs() -> None:
    old = RunConfig(acgan=AcganConfig(period=3))
    vars(old).update(gossip_codec="int8", image_codec=None)
    vars(old.acgan).update(sync_codec="int4", g_sync="delta")
    expected = RunConfig(acgan=AcganConfig(period=3), codecs={"gossip": "int8", "model": "int4"})
    assert pickle.loads(pickle.dumps(old)) == expected


def test_the_saved_optimizer_of_a_baseline_becomes_that_of_the_run() -> None:
    for algorithm, group in (("md-gan", "mdgan"), ("fl-gan", "flgan"), ("gossip-gan", "gossipgan")):
        plain = RunConfig(algorithm=algorithm)
        saved = {**plain.to_json(), "d_optimizer": None}
        assert RunConfig.from_json({**saved, group: {"d_optimizer": "block-adam"}}) == plain
        assert RunConfig.from_json({**saved, group: {"d_optimizer": "sgd"}}).d_optimizer == "sgd"
        saved = {**saved, "d_optimizer": "sgd", group: {"d_optimizer": "adam"}}
        assert RunConfig.from_json(saved).d_optimizer == "sgd"
        del saved["codecs"]  # Version 0.1 read only the group's setting.
        assert RunConfig.from_json(saved).d_optimizer == "adam"


@pytest.mark.parametrize(
    ("name", "written", "value"),
    [
        ("ema", ".5", 0.5),
        ("rounds", "20", 20),
        ("timeout", 60, 60.0),
        ("mirror", "True", True),
        ("image_size", "None", None),
        ("image_range", "-160 240", [-160.0, 240.0]),
        ("g_widths", 8, [8]),
        ("experts.plan", "thumbnails", "kinds"),
        ("out", "caf\udce9.json", "caf\udce9.json"),
        ("data", "None", "None"),
    ],
)
def test_a_setting_may_be_written_as_on_the_command_line(name, written, value):
    assert parse_setting(name, written, "here") == value


@pytest.mark.parametrize(
    ("name", "written", "problem"),
    [
        ("rounds", 1.5, "expected a whole number, got 1.5"),
        ("rounds", True, "expected a whole number, got True"),
        ("epsilon", "nan", "got nan"),
        ("g_widths", [8, 0], "expected a whole number >= 1, got 0"),
        ("augment", "color", "unknown 'color'; choose from colour, shift, cutout"),
    ],
)
def test_a_setting_of_another_type_is_named_with_its_value(name, written, problem):
    with pytest.raises(ValueError, match=f"here: {name}: .*{problem}"):
        parse_setting(name, written, "here")


def test_a_rate_from_a_sweep_of_numpy_is_valid():
    validate(RunConfig(d_learning_rate=np.logspace(-4, -3, 2)[0]))
    with pytest.raises(ValueError, match="--rounds: expected a whole number, got '20'"):
        validate(RunConfig(rounds="20"))


@pytest.mark.medium
def test_a_run_takes_codecs_topologies_and_traces_and_resumes_with_them(tmp_path: Path) -> None:
    path = dance.topology.from_matrix([[0.5, 0.5, 0], [0.5, 0, 0.5], [0, 0.5, 0.5]])
    trace = dance.bandwidth.Trace(times_s=[0, 1000, 1001], mbps=[0.1, 5, 7])
    small = {"d_nodes": 3, "rounds": 2, "g_widths": (4,), "d_widths": (4,), "evaluate_images": 50}
    objects = {"codecs": {"image": dance.codec("int8:block=32")}, "topology": path, "links": trace}
    train(
        RunConfig(
            layout="model-parallel", simulate=True, compute="0ms", out=str(tmp_path), **small, **objects
        )
    )
    summary = train(RunConfig(resume=str(tmp_path), rounds=3, **objects)).summary
    assert summary["codecs"]["image"] == "int8:block=32"
    sent = json.loads((tmp_path / "sent.json").read_text())
    assert [sent[node]["gossip"]["messages"] for node in "123"] == [3, 6, 3]  # once per round and neighbour
    assert summary["virtual_s"] >= 8 * sent["0"]["image"]["bytes"] / 0.1e6


def test_objects_become_the_text_that_names_them() -> None:
    config = RunConfig(d_nodes=3, codec=dance.codec("fp16"), topology=dance.topology.ring(3))
    assert config == RunConfig(d_nodes=3, codec="fp16", topology="ring")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"topology": dance.topology.ring(3)}, "topology: the graph has 3 nodes, and the run 4"),
        ({"codec": 0.5}, "codec: expected text or a Codec, got a float"),
        ({"codec": Fixed("int8"), "algorithm": "experts"}, "codec: experts sends once, and takes no policy"),
        ({"loss": abs}, "loss: expected a name or a Loss"),
        ({"codecs": {"image": 8}}, "codecs: expected text or a Codec"),
        ({"links": dance.bandwidth.Link()}, "links: expected text or a Trace"),
    ],
)
def test_other_objects_are_refused_by_the_name_of_their_setting(
    settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(ValueError, match=message):
        train(RunConfig(simulate=True, **settings))


def test_saved_settings_that_are_gone_are_ignored_with_a_warning() -> None:
    saved = {"lose": [], "acgan": {"order": "overlap", "attachment": "all", "period": 2}}
    with pytest.warns(UserWarning, match="acgan.order = overlap no longer exists") as warnings:
        assert RunConfig.from_json(saved) == RunConfig(acgan=AcganConfig(period=2))
    assert len(warnings) == 1


def test_a_new_run_refuses_a_setting_that_is_gone_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('[acgan]\naggregation = "low-rank"')
    with pytest.raises(ValueError, match=r"'acgan\.aggregation' no longer exists"):
        read_config_file(tmp_path / "run.toml")
    with pytest.raises(TypeError, match="table"):
        RunConfig(table="recipes.json")


HINGE = Loss(
    discriminator=lambda real, fake: (1 - real).relu().mean() + (1 + fake).relu().mean(),
    generator=lambda fake: -fake.mean(),
)


@pytest.mark.medium
def test_a_run_takes_a_loss_and_a_policy_and_needs_them_again_to_resume(tmp_path: Path) -> None:
    small = {"d_nodes": 2, "rounds": 2, "g_widths": (4,), "d_widths": (4,), "evaluate_images": 50}
    own = {"loss": HINGE, "codecs": {"image": Fixed("int4")}}
    named = {"loss": "hinge", "codecs": {"image": "int4"}}
    samples = []
    for name, settings in (("own", own), ("named", named)):
        folder = str(tmp_path / name)
        train(RunConfig(simulate=True, out=folder, **small, **settings))
        assert train(RunConfig(resume=folder, rounds=3, **settings)).summary["codecs"]["image"][:4] == "int4"
        samples.append(dance.gan.load_generator(folder).sample(4, seed=1))
    np.testing.assert_allclose(*samples, atol=1e-6)
    with pytest.raises(ValueError, match="loss was given from Python; pass it again"):
        train(RunConfig(resume=str(tmp_path / "own"), rounds=4))
