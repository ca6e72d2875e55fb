"""The kernels of every CPU target give the bytes and digests of the oracle, and decode them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from grains import small_grains
from reference import lossless as oracle

import dance
from dance import patches
from dance.codecs import _native

pytestmark = pytest.mark.slow

DTYPES = ("bfloat16", "float16", "float32", "float8_e4m3fn", "float8_e5m2", "int8", "int16", "int32")
GOLDEN = Path(__file__).parents[1] / "golden"


def noise(seed: int, numel: int) -> Any:
    """64 random bits each, which no version of NumPy changes."""
    x = (np.arange(numel, dtype=np.uint64) + np.uint64(seed << 32)) * np.uint64(oracle.GOLDEN)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):
        x = (x ^ x >> np.uint64(31)) * np.uint64(factor)
    return x ^ x >> np.uint64(31)


def pairs(dtype: str) -> Iterator[tuple[str, Any, Any]]:
    """Old and new words that reach every mode, list and plane."""
    width, exponent_bits, _ = patches.DTYPES[dtype]
    word, shift = np.dtype(f"u{width}"), 8 * width - 1 - exponent_bits

    def weights(numel: int) -> tuple[Any, Any]:
        below = np.minimum(48 - np.frexp((noise(1, numel) >> np.uint64(16)).astype(float))[1], 14)
        exponents = (2**exponent_bits - 1) * 15 // 16 - below if exponent_bits else 0 * below
        keep = word.type((1 << shift) - 1 | 1 << 8 * width - 1)
        return noise(2, numel).astype(word) & keep | (np.maximum(exponents, 0) << shift).astype(word), below

    def moved(numel: int, rate: float) -> tuple[Any, Any]:
        old, below = weights(numel)
        a, b = ((noise(seed, numel) >> np.uint64(40)) / 2**24 for seed in (3, 4))
        return old, old + np.floor((a - 0.5) * rate * 2.0**below + b).astype(np.int64).astype(word)

    for numel in (1, 2, 63, 64, 65, 1023, 1024, 4097):
        yield f"small {numel}", *moved(numel, 0.3)
        yield f"alone {numel}", None, weights(numel)[0]
    yield "coarse", *moved(65536 + 2100, 0.004)
    yield "fine", *moved(65536, 0.1)
    yield "dense", *moved(9000, 2.0)
    yield "alone", None, weights(65536 + 700)[0]
    old, random = weights(6000)[0], noise(5, 6000).astype(word)
    yield "same", old, old.copy()
    yield "unrelated", old, random
    yield "incompressible", None, random
    yield "zeros", random, np.zeros_like(old)
    yield "one step", old, old + word.type(1)
    yield "negated", old, old ^ word.type(1 << 8 * width - 1)
    yield "outliers", old, np.where(random % 61 == 0, noise(6, 6000).astype(word), old)
    yield (
        "wide steps",
        old,
        np.where(
            random % 5 == 0, old + (noise(6, 6000).astype(word) >> random % (8 * width)), ~old ^ ~word.type(1)
        ),
    )
    yield "one row", old, np.where(np.arange(6000) // 100 == 50, old + word.type(3), old)
    yield (
        "six levels",
        None,
        (np.frexp((noise(7, 40000) >> np.uint64(11)).astype(float) ** 3)[1] % 256).astype(word),
    )
    last = np.zeros(65536, word)
    yield "last of a class", last, np.where(np.arange(65536) == 65535, word.type(1), last)


def typed(dtype: str, words: Any) -> dict[str, Any]:
    return {} if words is None else {"w": words.view([(dtype, words.dtype)]).copy()}


def payloads() -> dict[str, str]:
    """Returns a hash of each case's payload and digest, after checking that it decodes."""
    found = {}
    for dtype in DTYPES:
        for name, old, new in pairs(dtype):
            tensors = typed(dtype, old)
            patch = patches.diff(tensors, typed(dtype, new))
            patches.apply(tensors, patch.to_bytes())
            assert tensors["w"].tobytes() == new.tobytes(), (dtype, name)
            _, info, _, (payload,) = patch.entries["w"]
            assert info is not None
            found[f"{dtype} {name}"] = sha256(b"%d" % info.digest + payload.read().tobytes()).hexdigest()[:16]
    return found


@pytest.mark.parametrize("dtype", DTYPES)
def test_payloads_and_digests_are_those_of_the_oracle(dtype: str) -> None:
    modes = set()
    for name, old, new in pairs(dtype):
        before, after, changed, (payload,) = patches.diff(typed(dtype, old), typed(dtype, new)).entries["w"]
        data = payload.read().tobytes()
        assert data == oracle.payload(old, new, patches.DTYPES[dtype][1]), name
        assert after is not None
        assert after.digest == oracle.digest(new), name
        if before is not None:
            assert (before.digest, changed) == (oracle.digest(old), np.count_nonzero(old != new)), name
        modes.add(data[0] % 4)
    assert modes == {0, 1, 2, 3}


@pytest.mark.parametrize(("num_exponents", "kind"), [(3, 2), (10, 3), (20, 4), (200, 0)])
def test_widely_spread_exponents_share_codes(num_exponents: int, kind: int) -> None:
    numel = 65536
    exponents = (20 + noise(8, numel) % np.uint64(num_exponents)).astype(np.uint16)
    words = noise(9, numel).astype(np.uint16) & 0x807F | exponents << 7
    patch = patches.diff({}, typed("bfloat16", words))
    data = patch.entries["w"][3][0].read().tobytes()
    assert data == oracle.payload(None, words, 8)
    assert data[3 + 1 + numel] == kind  # behind the frame and the raw plane of mantissas
    assert 8 * len(data) / numel < 8 + np.log2(num_exponents) + 0.6
    restored: dict[str, Any] = {}
    patches.apply(restored, patch.to_bytes())
    assert restored["w"].tobytes() == words.tobytes()


@pytest.mark.processes
@pytest.mark.parametrize("target", dance.info()["cpu_targets"])
@pytest.mark.released
def test_every_cpu_target_gives_the_golden_payloads(target: str) -> None:
    folders = (Path(__file__).parent, GOLDEN.parent, Path(__file__).parents[1] / "support")
    paths = os.pathsep.join(map(str, folders))
    code = "import sys; sys.modules['torch'] = None; import json, test_payloads\n"
    code += "print(json.dumps(test_payloads.payloads()))"
    environment = {
        **os.environ,
        "DANCE_CPU": target,
        "PYTHONPATH": paths + os.pathsep + os.environ.get("PYTHONPATH", ""),
    }
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False
    )
    if "lacks these instructions" in done.stderr:
        pytest.skip(f"this CPU lacks {target}")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == json.loads((GOLDEN / "lossless.json").read_text())


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("spare", [0, 1 << 21])
def test_chunks_of_every_mode_are_taken_back(dtype: str, spare: int) -> None:
    """The log may take an eighth of the bytes: without ``spare`` unchanged words it runs full."""
    cases = [(old, new) for _, old, new in pairs(dtype) if old is not None]
    cases += [(old[:5120], new[:5120]) for old, new in cases]  # whole blocks are changed in place at once
    word = cases[0][0].dtype
    edge = np.full(65536, np.iinfo(word).max // 4, word)  # every exponent changes
    cases = [(edge, edge + word.type(1)), (np.zeros(spare, word),) * 2, *cases]
    old, new = ({str(k): typed(dtype, pair[side])["w"] for k, pair in enumerate(cases)} for side in (0, 1))
    patch = patches.diff(old, new)
    for name in ("0", "10", "11", "12", str(len(cases) - 3)):  # other exponents: a payload may no longer fit
        wrong = {key: each.copy() for key, each in old.items()}
        wrong[name].view(word)[::3] >>= 1
        before = patches.digest(wrong)
        with pytest.raises(patches.WrongBaseError):
            patches.apply(wrong, patch)
        assert patches.digest(wrong) == before
    patches.apply(old, patch)
    assert all(old[name].tobytes() == new[name].tobytes() for name in new)


def test_threads_change_no_byte() -> None:
    old, new = ({name: pair[k] for name, *pair in pairs("int16") if pair[0] is not None} for k in (0, 1))
    with _native.num_threads(1):
        expected = patches.diff(old, new).to_bytes()
    with _native.num_threads(3), small_grains() as begun:
        assert patches.diff(old, new).to_bytes() == expected
        old = {name: each.copy() for name, each in old.items()}
        patches.apply(old, expected)
        assert begun() > 3
    assert all(np.array_equal(old[name], new[name]) for name in new)
