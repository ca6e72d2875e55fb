"""`diff` and `apply` over mappings: exactness, shared memory, wrong bases, damage, streams."""

from __future__ import annotations

import io
import json
import os
import pickle
import signal
import struct
import zlib
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import pytest
import torch

from dance import patches
from dance.codecs import _native
from dance.patches import Patch, PatchError, WrongBaseError, apply, diff, digest

State = dict[str, torch.Tensor]


def payloads_nbytes(patch: Patch, name: str) -> int:
    return sum(payload.nbytes for payload in patch.entries[name].payloads)


def raw(x: torch.Tensor) -> bytes:
    return (
        bytes(x.new_empty(x.numel()).copy_(x.detach().reshape(-1)).view(torch.uint8).numpy())
        if x.numel()
        else b""
    )


def frozen(state: State) -> dict[str, Any]:
    return {name: (x.dtype, x.shape, raw(x)) for name, x in state.items()}


def cloned(state: State) -> State:
    return {name: x.clone() for name, x in state.items()}


def model(rate: float = 1e-5) -> tuple[State, State]:
    generator = torch.Generator().manual_seed(0)
    shapes = {"a": (300, 512), "b": (70, 9), "c": (), "d": (0, 3), "e": (2048,)}
    masters = {name: 0.02 * torch.randn(shape, generator=generator) for name, shape in shapes.items()}
    new = {
        name: (x + rate * 0.1 * torch.randn(x.shape, generator=generator)).bfloat16()
        for name, x in masters.items()
    }
    return {name: x.bfloat16() for name, x in masters.items()}, new


@pytest.mark.parametrize("name", [name for name in patches.DTYPES if hasattr(torch, name)])
def test_every_bit_pattern_of_every_dtype_is_restored(name: str) -> None:
    patterns = np.arange(1 << 16, dtype=np.uint16)  # all NaN, zeros and subnormals of up to 16 bits
    rng = np.random.default_rng(0)
    for share in (0.001, 0.1, 1.0):
        before = rng.permutation(patterns)
        after = np.where(rng.random(before.size) < share, patterns, before)
        old, new = (
            torch.from_numpy(
                x.view(np.uint8) % (2 if name == "bool" else 255) if name == "bool" else x.view(np.uint8)
            ).view(getattr(torch, name))
            for x in (before, after)
        )
        address, made = old.data_ptr(), {}
        apply({"w": old}, diff({"w": old}, {"w": new}).to_bytes())
        apply(made, diff({}, {"w": new}).to_bytes())
        assert old.data_ptr() == address
        assert made["w"].dtype == new.dtype
        assert torch.equal(old.view(torch.uint8), new.view(torch.uint8))
        assert torch.equal(made["w"].view(torch.uint8), new.view(torch.uint8))


def test_tensors_come_go_and_change_their_shape_or_dtype() -> None:
    old, new = model()
    new |= {"a": new["a"].view(512, 300), "b": new["b"].float(), "e": new["e"][:100], "f": torch.arange(5)}
    del new["c"]
    patch = Patch.from_bytes(diff(old, new, metadata={"step": "7"}).to_bytes())
    assert (patch.base, patch.result, patch.metadata) == (digest(old), digest(new), {"step": "7"})
    assert payloads_nbytes(patch, "a") < new["a"].nbytes / 20
    assert patch.nbytes == len(pickle.loads(pickle.dumps(patch)).to_bytes())
    with pytest.raises(ValueError, match="pass a dict"):
        apply(MappingProxyType(old), patch)
    apply(old, patch)
    assert frozen(old) == frozen(new)


def test_the_digest_depends_on_content_alone() -> None:
    x = torch.arange(6.0).view(2, 3)
    same = [{"a": x, "b": x.T}, {"b": x.T.contiguous().numpy(), "a": np.asfortranarray(x.numpy())}]
    others = [
        {"a": x},
        {"b": x},
        {"a": x.view(3, 2)},
        {"a": x.view(torch.int32)},
        {"a": x.flip(0)},
        {"a": -x},
        {},
    ]
    assert digest(same[0]) == digest(same[1])
    assert len({digest(each) for each in others}) == len(others)


@pytest.mark.parametrize("rate", [1e-5, 1e-2])
@pytest.mark.parametrize("ties", range(8))
def test_tied_tensors_at_either_side(ties: int, rate: float) -> None:
    """Bits of ``ties``: the sender's old pair, its new pair, and the receiver's pair are tied."""
    old, new = (state["a"] for state in model(rate))
    sent = {"x": old, "y": old if ties & 1 else old.clone()}
    wanted = {"x": new, "y": new if ties & 2 else new.flip(0)}
    own = old.clone()
    receiver = {"x": own, "y": own.view_as(own) if ties & 4 else own.clone()}
    patch = diff(sent, wanted)
    apply(receiver, patch.to_bytes())
    assert frozen(receiver) == frozen(wanted)
    assert (patch.nbytes < 1.5 * payloads_nbytes(patch, "x")) == (ties & 3 == 3)
    assert (receiver["x"].data_ptr() == receiver["y"].data_ptr()) == (ties & 6 == 6)


@pytest.mark.parametrize("library", [torch.Tensor.detach, torch.Tensor.numpy])
def test_views_of_one_tensor_are_updated_where_they_lie(library: Any) -> None:
    def views(x: Any) -> dict[str, Any]:
        return {"all": x, "rows": x[10:20], "left": x[:, :7], "right": x[:, 7:], "turned": x.T}

    old, new = (library(state["a"].float()) for state in model(1e-3))
    for names in (["turned"], ["left", "right"], list(views(old))):
        own = old + 0
        receiver = {name: views(own)[name] for name in names}
        apply(
            MappingProxyType(receiver) if len(names) == 1 else receiver,
            diff(*({n: views(x)[n] for n in names} for x in (old, new))),
        )
        assert (own == new).all()


def test_parameters_and_tensors_of_inference_mode() -> None:
    layer = torch.nn.Linear(8, 8)
    loss = layer(torch.ones(1, 8, requires_grad=True)).sum()
    new = {name: x + 1 for name, x in layer.state_dict().items()}
    patch = diff(layer.state_dict(), new)
    with torch.inference_mode():
        served = {
            "weight": layer.weight.T.clone().T.contiguous().T.contiguous().T,
            "bias": layer.bias.clone(),
        }
    for tensors in (served, dict(layer.named_parameters())):
        apply(tensors, patch)
        assert frozen(tensors) == frozen(new)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.parametrize("rate", [1e-5, 1e-3, 1.0])
def test_a_wrong_base_raises_and_changes_nothing(rate: float) -> None:
    old, new = model(rate)
    data = diff(old, new).to_bytes()
    wrong = {
        "already been applied": cloned(new),
        "such as b;": {name: x for name, x in cloned(old).items() if name != "b"},
        "such as z;": {**cloned(old), "z": torch.ones(1)},
        "such as e;": {**cloned(old), "e": old["e"].float()},
        "such as a;": {**cloned(old), "a": old["a"] * 3},
    }
    for name in "abce":
        wrong[f"1 of 5 .* such as {name};"] = state = cloned(old)
        state[name].view(-1).view(torch.int16)[-1] ^= 1
    for message, state in wrong.items():
        before = frozen(state)
        with pytest.raises(WrongBaseError, match=message):
            apply(state, data)
        assert frozen(state) == before


def test_a_tensor_that_is_removed_or_replaced_belongs_to_the_base() -> None:
    old = {"kept": np.zeros(3), "gone": np.zeros(3), "cast": np.zeros(3)}
    patch = diff(old, {"kept": np.ones(3), "cast": np.ones(3, np.float32)})
    for name in ("gone", "cast"):
        with pytest.raises(WrongBaseError, match=f"such as {name};"):
            apply(state := {**old, name: np.ones(3)}, patch)
        assert (state.keys(), state["kept"].tolist()) == (old.keys(), [0, 0, 0])


def test_any_damage_raises_and_changes_nothing() -> None:
    old, new = ({"b": state["b"], "e": state["e"]} for state in model(1e-4))
    data, before = diff(old, new).to_bytes(), frozen(old)
    flipped = [data[:k] + bytes([data[k] ^ 1 << k % 8]) + data[k + 1 :] for k in range(len(data))]
    for damaged in (*flipped, *(data[:k] for k in range(len(data))), data + b"\0", data + data):
        with pytest.raises(PatchError):
            apply(old, damaged)
        with pytest.raises(PatchError):
            apply(old, Patch.from_file(io.BytesIO(damaged)))
    assert frozen(old) == before


@pytest.mark.parametrize("rate", [1e-5, 1e-2, None])
def test_wrong_payloads_with_right_checksums_change_nothing(rate: float | None) -> None:
    old, new = model(rate or 1.0)
    patch, before = diff(old if rate else {}, new), frozen(old)
    payload, rng = patch.entries["a"].payloads[0].read(), np.random.default_rng(0)
    for at in rng.integers(payload.size, size=100):
        payload[at] ^= 0x55
        with pytest.raises(PatchError, match=r"damaged|upgrade dance"):
            apply(old, patch)
        payload[at] ^= 0x55
    assert frozen(old) == before


def with_index(index: Any, payload: bytes = b"\x0b\x01\x00", count: int = 1) -> bytes:
    text = zlib.compress(index if isinstance(index, bytes) else json.dumps(index).encode())
    numbers = bytes(8 * count) + struct.pack("<I", _native.crc32c(payload))
    body = text + numbers + struct.pack("<II", len(text), len(numbers))
    return b"DNCP\x01" + payload + body + struct.pack("<I", _native.crc32c(body))


def test_an_index_that_lies_is_refused_before_anything_is_allocated() -> None:
    row = ["w", None, ["uint8", [5]], 5, [3]]

    def index(*rows: Any) -> Any:
        return {"metadata": {}, "torch": False, "entries": list(zip(*rows, strict=True))}

    assert payloads_nbytes(Patch.from_bytes(with_index(index(row))), "w") == 3
    shapes = [[1 << 60], [1 << 24], [-5], [5.0], [1 << 62, 1 << 62, 0], "5", [1] * 99, None]
    changes = [(2, ["uint8", shape]) for shape in shapes] + [
        (2, [7, [5]]),
        (2, None),
        (0, 1),
        (3, None),
    ]
    changes += [(4, sizes) for sizes in ([], [2], [4], [1, 2], [-3], ["3"], 0, 7, None)]
    lies = [index([*row[:k], value, *row[k + 1 :]]) for k, value in changes]
    for lie in (*lies, [], {}, b"[" * 100_000, b"\xff", {**index(row), "metadata": {"a": 1}}):
        with pytest.raises(PatchError, match="index is invalid"):
            Patch.from_bytes(with_index(lie))
    with pytest.raises(PatchError, match=r"version 2 .* upgrade"):
        Patch.from_bytes(b"DNCP\x02" + bytes(20))
    with pytest.raises(PatchError, match=r"intact, but the dtype 'float3' .* upgrade"):
        Patch.from_bytes(with_index(index(["w", None, ["float3", [5]], 5, [3]])))


def test_ctrl_c_takes_effect_after_the_last_write(monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = model(1e-2)
    written = _native.lossless_apply

    def interrupted(jobs: Any) -> bool:
        os.kill(os.getpid(), signal.SIGINT)
        return written(jobs)

    monkeypatch.setattr(_native, "lossless_apply", interrupted)
    former = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            apply(old, diff(old, new))
    finally:
        signal.signal(signal.SIGINT, former)
    assert frozen(old) == frozen(new)


def test_a_full_version_overwrites_any_mapping() -> None:
    old, new = model(1e-2)
    state = {"a": old["a"], "b": torch.ones(2), "other": torch.ones(1)}
    apply(state, diff({}, new).to_bytes())
    assert state["a"] is old["a"]
    assert frozen(state) == frozen({**new, "other": torch.ones(1)})
    apply(arrays := {"b": np.zeros(1)}, diff({}, new))
    assert isinstance(arrays["a"], np.ndarray)
    assert digest(arrays) == digest(new)


def test_changes_are_indices_and_values() -> None:
    old, new = model(1e-4)
    new["f"] = torch.tensor([0.0, 1.0])
    before, state = frozen(old), {**cloned(old), "f": torch.ones(2)}
    patch = Patch.from_bytes(diff(old, new).to_bytes())
    for name, indices, values in patches.changes(old, patch):
        assert len(indices) == patch.entries[name].changed > 0
        state[name].view(-1)[indices] = values
    assert (frozen(state), frozen(old)) == (frozen(new), before)
    with pytest.raises(WrongBaseError):
        next(patches.changes(new, patch))


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (3, "w is a int"),
        (torch.ones(2, device="meta"), "has no data"),
        (torch.ones(2).to_sparse(), "is sparse"),
        (np.ones(2, ">f4"), "has dtype >f4"),
        (np.array(["a"]), "has dtype <U1"),
    ],
)
def test_what_is_no_dense_tensor_is_named(value: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        diff({}, {"w": value})


def test_a_tensor_that_cannot_be_written_may_only_stay() -> None:
    fixed = {"ids": np.broadcast_to(np.arange(3), (2, 3)), "step": np.int64(3)}
    state = {**fixed, "w": np.zeros(3)}
    apply(state, diff(state, {**fixed, "w": np.ones(3)}))
    with pytest.raises(ValueError, match="ids is read-only"):
        apply(state, diff(state, {**fixed, "w": np.zeros(3), "ids": np.ones((2, 3), int)}))
    assert state["w"].tolist() == [1, 1, 1]


@pytest.mark.slow
def test_more_than_2_to_the_32_elements() -> None:
    old, new = (
        np.zeros((1 << 32) + 70_000, np.uint8) for _ in range(2)
    )  # pages that are only read cost nothing
    places = [5, (1 << 31) + 1, (1 << 32) + 5, new.size - 1]
    new[places] = [1, 2, 3, 4]
    apply({"w": old}, diff({"w": old}, {"w": new}).to_bytes())
    assert old[places].tolist() == [1, 2, 3, 4]


def test_the_golden_file_still_applies() -> None:
    state = {"w": np.arange(5000, dtype=np.float32), "gone": np.ones(2, bool)}
    apply(state, (Path(__file__).parents[1] / "golden" / "version1.patch").read_bytes())
    assert state.keys() == {"w", "new", "tied"}
    assert np.array_equal(state["w"], np.arange(5000) + (np.arange(5000) % 97 == 0))
    assert state["tied"].tolist() == state["new"].tolist() == [[1, 2], [3, 4]]


def test_a_mapping_that_returns_copies_is_refused(tmp_path: Path) -> None:
    np.savez(tmp_path / "old.npz", w=np.zeros(3))
    with np.load(tmp_path / "old.npz") as old, pytest.raises(ValueError, match="returns a copy of w"):
        apply(old, diff(old, {"w": np.ones(3)}))
