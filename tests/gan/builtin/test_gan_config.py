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
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, RunConfig, run
from dance.gan.builtin.config.image_blocks import codec_text, image_block
from dance.gan.builtin.config.named_settings import parse_setting, read_config_file
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.launch.engine import train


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
        ({"codecs": {"gossip": "int8"}, "acgan": AcganConfig(aggregation="gradient")}, ["--codecs gossip"]),
        ({"algorithm": "md-gan", "codecs": {"image": "zip"}}, ["--codecs image", "zip"]),
        ({"topology": "tree"}, ["topology", "tree", "hub"]),
        ({"topology": "one_peer_exponential", "d_nodes": 3}, ["3", "power of two"]),
        ({"layout": "rows"}, ["layout", "rows", "model-parallel"]),
        ({"layout": "data-parallel", "g_nodes": 2}, ["--g-nodes", "2", "model-parallel"]),
        (
            {"layout": "adaptive", "acgan": AcganConfig(g_sync="exact")},
            ["acgan.g-sync", "exact", "data-parallel"],
        ),
        ({"layout": "data-parallel", "acgan": AcganConfig(aggregation="gradient")}, ["delta", "gradient"]),
        # What nobody would read is refused, by default too, where D-Nodes average low-rank gradients.
        ({"acgan": AcganConfig(period=5)}, ["acgan.period: 5", "low-rank", "--acgan.aggregation parameters"]),
        ({"acgan": AcganConfig(step_size=0.3)}, ["--acgan.step-size: 0.3", "low-rank"]),
        (
            {"codecs": {"gossip": "sign"}, "acgan": AcganConfig(aggregation="gradient")},
            ["--codecs gossip: sign", "gradient"],
        ),
        ({"topology": "ring", "acgan": AcganConfig(aggregation="low-rank")}, ["topology: ring", "low-rank"]),
        (
            {"layout": "data-parallel", "acgan": AcganConfig(feedback_weights="f2a")},
            ["--acgan.feedback-weights: f2a", "--layout model-parallel"],
        ),
        ({"d_optimizer": "lion"}, ["--d-optimizer", "lion", "block-adam"]),
        ({"rounds": 0}, ["rounds", "0"]),
        ({"batch_size": 0}, ["--batch-size", "0"]),
        ({"d_learning_rate": -1.0}, ["--d-learning-rate", "-1.0", "> 0"]),
        ({"g_learning_rate": float("inf")}, ["--g-learning-rate", "inf"]),
        ({"evaluate_images": 1}, ["--evaluate-images", "2", "1"]),
        ({"ema": 1.0}, ["ema", "1.0"]),
        ({"beta1": 1.5}, ["beta1", "1.5"]),
        ({"links": "10mbit"}, ["links", "10mbit", "--simulate"]),
        ({"links": "fast", "simulate": True}, ["fast", "10mbit"]),
        ({"acgan": AcganConfig(period=0)}, ["acgan.period", "0"]),
        ({"acgan": AcganConfig(step_size=2.0)}, ["--acgan.step-size", "2.0"]),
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
        "dance.gan.builtin.launch.processes.launch", lambda *_, **__: pytest.fail("a process was started")
    )
    with pytest.raises((ValueError, DanceError)) as caught:
        run(replace(RunConfig(), **changes))
    for word in words:
        assert word in str(caught.value)


def test_a_world_of_another_size_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "3")
    with pytest.raises(ValueError, match=r"3 processes.*needs 5.*--nproc-per-node 5"):
        validate(RunConfig())
    validate(RunConfig(d_nodes=2))
    with pytest.raises(ValueError, match=r"simulate.*torchrun started 3"):
        validate(RunConfig(simulate=True))


def test_settings_of_a_gossip_go_with_one() -> None:
    for config in (
        RunConfig(codecs={"gossip": "sign"}, acgan=AcganConfig(period=5, step_size=0.3)),
        RunConfig(topology="ring", acgan=AcganConfig(period=5)),
        RunConfig(layout="model-parallel", acgan=AcganConfig(feedback_weights="f2a")),
    ):
        assert config.aggregation == "parameters"
        validate(config)


def test_a_config_survives_json() -> None:
    config = RunConfig(g_widths=(7, 5), acgan=AcganConfig(period=3), codecs={"image": "int8"}, resume="there")
    assert RunConfig.from_json(config.to_json()) == config
    with pytest.raises(ValueError, match="colour"):
        RunConfig.from_json({"colour": 1})
    with pytest.raises(ValueError, match="d-widths: expected a list, got 5"):
        validate(RunConfig.from_json({"d_widths": 5}))
    with pytest.raises(ValueError, match="codecs: expected an object, got 'int8'"):
        validate(RunConfig.from_json({"codecs": "int8"}))


KINDS = {
    "ac-gan": [
        "image",
        "feedback",
        "gossip",
        "delta",
        "d-gradient",
        "g-gradient",
        "d-factor-p",
        "d-factor-q",
    ],
    "md-gan": ["image", "feedback", "model"],
    "fl-gan": ["model", "average", "delta", "step"],
    "gossip-gan": ["model"],
}


def codecs_of(config: RunConfig) -> list[str]:
    return [config.codec_of(kind) for kind in KINDS[config.algorithm]]


def test_every_kind_of_message_has_a_codec() -> None:
    """The defaults, in the order of KINDS."""
    assert codecs_of(RunConfig()) == [
        "int4",
        "sign:block=image",
        "sign",
        "sign",
        *["int4"] * 2,
        *["int8"] * 2,
    ]
    for algorithm in ("md-gan", "fl-gan", "gossip-gan"):
        config = RunConfig(algorithm=algorithm)  # type: ignore[arg-type]
        assert codecs_of(config) == [
            "none" if k in ("image", "feedback") else "lossless" for k in KINDS[algorithm]
        ]
        assert set(codecs_of(replace(config, codec="auto", codecs={"model": "int8"}))) == {"auto"}
    assert [RunConfig().codec_of("image", numel) for numel in (2, 3)] == ["int8", "int4"]
    assert RunConfig(codecs={"image": "int2"}).codec_of("image", 2) == "int2"
    exact = RunConfig(codec="int8", acgan=AcganConfig(g_sync="exact"))
    assert (exact.codec_of("g-gradient"), exact.codec_of("d-gradient")) == ("none", "int8")


@pytest.mark.parametrize(
    ("earlier", "algorithm", "codecs"),
    [
        ({"image_codec": "int8"}, "ac-gan", {"image": "int8"}),
        ({"feedback_codec": "int8"}, "ac-gan", {"feedback": "int8"}),
        ({"gossip_codec": "int8"}, "ac-gan", {"gossip": "int8"}),
        ({"acgan": {"sync_codec": "int8"}}, "ac-gan", {"model": "int8"}),
        ({"acgan": {"gradient_codec": "int8"}}, "ac-gan", {"gradient": "int8"}),
        ({"acgan": {"factor_codec": "int4"}}, "ac-gan", {"factor": "int4"}),
        ({"mdgan": {"image_codec": "int8"}}, "md-gan", {"image": "int8"}),
        ({"mdgan": {"feedback_codec": "int8"}}, "md-gan", {"feedback": "int8"}),
        ({"mdgan": {"swap_codec": "int8"}}, "md-gan", {"model": "int8"}),
        ({"flgan": {"up_codec": "int8"}}, "fl-gan", {"model": "int8"}),
        ({"flgan": {"down_codec": "int8"}}, "fl-gan", {"average": "int8"}),
        ({"gossipgan": {"codec": "int8"}}, "gossip-gan", {"model": "int8"}),
    ],
)
def test_saved_settings_of_single_codecs_become_codecs(
    earlier: dict[str, Any], algorithm: str, codecs: dict[str, str], tmp_path: Path
) -> None:
    for reader in KINDS:
        saved = {**RunConfig(algorithm=reader).to_json(), **earlier}
        expected = RunConfig(algorithm=reader, codecs=codecs if reader == algorithm else {})
        assert RunConfig.from_json(saved) == expected
        (tmp_path / "config.json").write_text(json.dumps(saved))
        assert read_config_file(tmp_path / "config.json") == expected


def test_saved_codecs_take_precedence_and_saved_defaults_add_none() -> None:
    saved = {"codecs": {"image": "int2"}, "image_codec": "int8", "feedback_codec": "sign:block=image"}
    assert RunConfig.from_json(saved).codecs == {"image": "int2"}
    # Naming the default codec of gossip has made the adaptive layout gossip.
    assert RunConfig.from_json({"gossip_codec": "sign"}).aggregation == "parameters"
    assert RunConfig(algorithm="md-gan").codec_of("image", 2) == "none"


def test_a_pickled_config_keeps_its_single_codecs() -> None:
    old = RunConfig(acgan=AcganConfig(period=3))
    vars(old).update(gossip_codec="int8", image_codec=None)
    vars(old.acgan).update(sync_codec="int4")
    expected = RunConfig(acgan=AcganConfig(period=3), codecs={"gossip": "int8", "model": "int4"})
    assert pickle.loads(pickle.dumps(old)) == expected


def test_discriminators_have_one_optimizer_setting() -> None:
    for algorithm, group in (("md-gan", "mdgan"), ("fl-gan", "flgan"), ("gossip-gan", "gossipgan")):
        plain = RunConfig(algorithm=algorithm)
        assert plain.choose_d_optimizer() == "adam"
        assert RunConfig.from_json({**plain.to_json(), group: {"d_optimizer": "adam"}}) == plain
        assert RunConfig.from_json({**plain.to_json(), group: {"d_optimizer": "sgd"}}).d_optimizer == "sgd"
        saved = {**plain.to_json(), "d_optimizer": "sgd", group: {"d_optimizer": "adam"}}
        assert RunConfig.from_json(saved).choose_d_optimizer() == "sgd"
        del saved["codecs"]  # Version 0.1 read only the group's setting.
        assert RunConfig.from_json(saved).choose_d_optimizer() == "adam"
    assert [RunConfig().choose_d_optimizer(averages=averages) for averages in (False, True)] == [
        "block-adam",
        "adam",
    ]


@pytest.mark.parametrize(
    ("numel", "block"),
    [(64, 64), (784, 784), (3072, 3072), (2, 32), (6, 36), (3 * 64 * 64, 4096), (4099, 4096)],
)
def test_block_of_an_image(numel: int, block: int) -> None:
    assert image_block(numel) == block
    assert codec_text("sign:block=image", numel) == f"sign:block={block}"


def test_one_image_one_scale() -> None:
    import torch

    import dance

    images = torch.randn(3, 1, 8, 8) * torch.tensor([1.0, 10.0, 100.0]).view(3, 1, 1, 1)
    decoded = dance.decode(dance.encode(images, codec_text("sign:block=image", 64)))
    for image, back in zip(images, decoded, strict=True):
        torch.testing.assert_close(back.abs(), image.abs().mean().expand(1, 8, 8))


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
        ("table", "caf\udce9.json", "caf\udce9.json"),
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
        ({"codec": dance.policy.Auto()}, "codec: expected text or a Codec, got a Auto"),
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
