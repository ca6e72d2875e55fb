"""What an inference server needs of a follower, and what real models need of a publisher."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import HANGS_S

from dance.patches import Follower, Publisher, WrongBaseError, checkpoint_views, layout

Weights = dict[str, Any]


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "BATCH_NUMEL", 500)


def weights(seed: int) -> Weights:
    torch.manual_seed(seed)
    shapes = {"embed": (50, 16), "q": (16, 16), "k": (8, 16), "wide": (2, 700), "frozen": (9,), "scalar": ()}
    found = {name: torch.randn(shape).bfloat16() for name, shape in shapes.items()}
    return {**found, "head": found["embed"]}


def step(own: Weights, publisher: Publisher) -> None:
    for name in own.keys() - {"frozen", "head"}:
        own[name] += (torch.rand(own[name].shape) < 0.05) + (name == "scalar")
    publisher.publish()


def assert_equal(ours: Weights, theirs: Weights) -> None:
    torch.testing.assert_close(ours, {name: theirs[name] for name in ours}, rtol=0, atol=0)


@pytest.mark.parametrize("names", [None, ("embed", "q", "frozen"), ("wide", "scalar", "head")], ids=str)
def test_changes_keep_an_engine_equal_and_are_no_more_than_changed(names: Any, tmp_path: Path) -> None:
    """The steps between two updates are applied together, also across a full version and a restart."""
    own, held = weights(0), {name: each for name, each in weights(1).items() if name in (names or [name])}
    engine = {name: each.clone() for name, each in held.items()}
    publisher, follower = Publisher(own, tmp_path), Follower(held, tmp_path, subset=names is not None)

    def on_change(name: str, indices: Any, values: Any) -> None:
        assert (indices.diff() > 0).all()
        assert (engine[name].view(-1)[indices] != values).all()
        engine[name].view(-1)[indices] = values

    for version, steps in enumerate((1, 1, 3, 2)):
        publisher = Publisher(own, tmp_path) if version == 3 else publisher
        for _ in range(steps):
            step(own, publisher)
        due = {name for name in held if not torch.equal(held[name], own[name])}
        assert follower.update(on_change=on_change)
        assert {*follower.changed} == due
        assert_equal(held, own)
        assert_equal(engine, own)
    assert not follower.update()
    assert follower.changed == []


def test_after_an_error_in_the_callback_nothing_is_left_out(tmp_path: Path) -> None:
    own, held, engine = weights(0), weights(0), weights(0)
    publisher, follower = Publisher(own, tmp_path), Follower(held, tmp_path)
    publisher.publish()
    follower.update()
    step(own, publisher)
    step(own, publisher)

    def on_change(name: str, indices: Any, values: Any) -> None:
        if name == "wide" and follower.version is None and not failed:
            raise KeyboardInterrupt
        engine[name].view(-1)[indices] = values

    failed = False
    with pytest.raises(KeyboardInterrupt):
        follower.update(on_change=on_change)
    failed = True
    assert follower.update(on_change=on_change)
    assert_equal(engine, own)


def test_weights_that_an_engine_has_dropped_come_back(tmp_path: Path) -> None:
    own, held = weights(0), weights(1)
    publisher, follower = Publisher(own, tmp_path), Follower(held, tmp_path)
    publisher.publish()
    follower.update()
    held["q"].zero_()
    assert Follower(held, tmp_path).update()
    assert_equal(held, own)
    held["q"].zero_()
    step(own, publisher)
    while not follower.prefetch():
        pass
    with pytest.raises(WrongBaseError, match="something else has changed"):
        follower.apply()
    assert follower.version is None
    while not follower.prefetch():
        pass
    assert follower.apply()
    assert_equal(held, own)


def test_views_into_fused_transposed_and_padded_tensors(tmp_path: Path) -> None:
    own = {name: each for name, each in weights(0).items() if name in ("embed", "q", "k", "wide")}
    qk, embed, wide = (torch.full(shape, 7.0).bfloat16() for shape in ((16, 24), (64, 16), (3, 704)))
    held = {"q": qk.T[:16], "k": qk.T[16:], "embed": embed[:50], "wide": wide}
    publisher, follower = Publisher(own, tmp_path), Follower(held, tmp_path, padded=["wide"])
    for _ in range(2):
        step(own, publisher)
        follower.update()
        assert torch.equal(qk, torch.cat([own["q"], own["k"]]).T)
        assert torch.equal(embed, torch.nn.functional.pad(own["embed"], (0, 0, 0, 14), value=7))
        assert torch.equal(wide, torch.nn.functional.pad(own["wide"], (0, 4, 0, 1), value=7))
    for given, said in ((held, "padded="), ({"q": own["q"]}, "subset=True"), ({"q": own["k"]}, "DTensors")):
        with pytest.raises(ValueError, match=said):
            Follower(given, tmp_path).update()


@pytest.mark.parametrize("rest", [torch.float32, torch.bfloat16])
def test_dtype_leaves_alone_float8_its_scales_and_what_is_kept(rest: torch.dtype, tmp_path: Path) -> None:
    """In a model of bfloat16 the router stays by itself; in one of float32 the refusal says how."""
    own = {"a.weight": torch.randn(8).to(torch.float8_e4m3fn), "a.weight_scale_inv": torch.randn(1)}
    own |= {"b.weight": torch.randn(900).to(rest), "router.bias": torch.randn(8)}
    expected = {**own, "b.weight": own["b.weight"].bfloat16()}
    held = {name: torch.zeros_like(each) for name, each in expected.items()}
    Publisher(own, tmp_path, dtype=torch.bfloat16).publish()
    if rest == torch.float32:
        with pytest.raises(ValueError, match=r"keep_dtype=\['router.bias'\]"):
            Follower(held, tmp_path).update()
        with pytest.raises(ValueError, match="no tensor has 'rout'"):
            Publisher(own, tmp_path, dtype=torch.bfloat16, keep_dtype=["rout"])
        Publisher(own, tmp_path, dtype=torch.bfloat16, keep_dtype=["router"]).publish()
    Follower(held, tmp_path).update()
    assert_equal(held, expected)


@pytest.mark.medium
def test_a_model_with_fused_experts_and_a_float32_router_meets_its_checkpoint(tmp_path: Path) -> None:
    transformers, load_file = (
        pytest.importorskip("transformers"),
        pytest.importorskip("safetensors.torch").load_file,
    )
    sizes = dict.fromkeys(("q_lora_rank", "kv_lora_rank", "qk_rope_head_dim", "qk_nope_head_dim"), 4)
    sizes |= dict.fromkeys(("vocab_size", "hidden_size", "intermediate_size", "moe_intermediate_size"), 8)
    sizes |= dict.fromkeys(
        ("num_attention_heads", "num_key_value_heads", "num_experts_per_tok", "v_head_dim"), 2
    )
    config = transformers.DeepseekV3Config(
        num_hidden_layers=1, n_routed_experts=4, first_k_dense_replace=0, **sizes
    )
    model, other = (transformers.DeepseekV3ForCausalLM(config) for _ in range(2))
    other.save_pretrained(tmp_path / "start")
    served, engine = (type(model).from_pretrained(tmp_path / "start", dtype=torch.bfloat16) for _ in range(2))
    engine.save_pretrained(tmp_path / "engine")
    files = load_file(tmp_path / "engine" / "model.safetensors")
    assert any(".experts.3." in name for name in files)
    publishers = {"own": model, "checkpoint": checkpoint_views(model)}
    publishers = {
        name: Publisher(each, tmp_path / name, dtype=torch.bfloat16) for name, each in publishers.items()
    }
    for tensor in model.state_dict().values():
        tensor += 10 + torch.rand_like(tensor)
    for publisher in publishers.values():
        publisher.publish()
    for held, place in ((served, "own"), (checkpoint_views(engine), "checkpoint"), (files, "checkpoint")):
        assert Follower(held, tmp_path / place).update()
    expected = {name: each.to(served.state_dict()[name].dtype) for name, each in model.state_dict().items()}
    assert {each.dtype for each in expected.values()} == {torch.bfloat16, torch.float32}
    assert_equal(served.state_dict(), expected)
    assert_equal(engine.state_dict(), expected)
    served.save_pretrained(tmp_path / "end")
    assert_equal(files, load_file(tmp_path / "end" / "model.safetensors"))


@pytest.mark.processes
@pytest.mark.slow
def test_the_example_ends_with_equal_weights(tmp_path: Path) -> None:
    example = Path(__file__).parents[2] / "examples" / "serve_weights.py"
    command = f"{sys.executable} {example} {{}} runs/weights"
    # Unbuffered processes would print into each other's lines.
    both = f"{command.format('serve')} >served & {command.format('train')} && wait $! && cat served"
    printed = subprocess.check_output(["sh", "-c", both], cwd=tmp_path, text=True, timeout=HANGS_S)
    first, second = re.findall(r"ends with (\w+)", printed)
    assert first == second
