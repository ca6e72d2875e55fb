"""The promises of `rice`: its error on any input, its size, no bias, and few bits. Bits are in test_bits."""

from __future__ import annotations

from collections.abc import Callable

import cases
import numpy as np
import pytest
import reference
from grains import small_grains
from values import VALUES

import dance
from dance.codecs import Rice

CHUNK = 4096
ROUNDINGS = ("nearest", "stochastic")


def spike(rng: np.random.Generator, n: int) -> np.ndarray:
    return np.where(np.arange(n) % CHUNK == 0, 1e6, rng.standard_normal(n))


def layers(rng: np.random.Generator, n: int) -> np.ndarray:
    """Like a bucket of gradients: heavy tails, and rows and layers of very different sizes and sparsity."""
    row_sizes = np.exp(rng.standard_normal(n // 200 + 1) * np.linspace(0, 3, n // 200 + 1))
    layer_sizes = rng.choice([0, 1e-4, 1, 1, 30], n // 20_000 + 1)
    return rng.standard_t(3, n) * row_sizes.repeat(200)[:n] * layer_sizes.repeat(20_000)[:n]


FAMILIES: dict[str, Callable[[np.random.Generator, int], np.ndarray]] = {
    **{name: draw for name, draw in VALUES.items() if name not in ("inf", "nan")},
    "constant": lambda rng, n: np.full(n, -0.37),
    "subnormal constant": lambda rng, n: np.full(n, 100 * 2.0**-149),
    "signs": lambda rng, n: rng.choice([-0.37, 0.37], n),
    "subnormal signs": lambda rng, n: rng.choice([-101, 101], n) * 2.0**-149,
    "off centre": lambda rng, n: 3 + rng.standard_normal(n),
    "spike": spike,
    "cauchy": lambda rng, n: rng.standard_cauchy(n),
    "layers": layers,
}


def draw(name: str, numel: int) -> np.ndarray:
    return FAMILIES[name](np.random.default_rng(numel), numel).astype(np.float32)


def norm(x: np.ndarray) -> float:
    return float(np.linalg.norm(x.astype(np.float64)))


def relative_error(x: np.ndarray, codec: Rice | str, seed: int = 0) -> float:
    return norm(dance.decode(dance.encode(x, codec, seed=seed)).astype(np.float64) - x) / norm(x)


def count_bits(x: np.ndarray, codec: Rice | str) -> float:
    return 8 * len(dance.encode(x, codec).payload) / x.size


@pytest.mark.parametrize("name", FAMILIES)
def test_the_error_holds_in_every_chunk(name: str) -> None:
    for numel in (1, 2, 65, 2 * CHUNK + 3):
        x = draw(name, numel)
        for error in (*np.geomspace(0.002, 4, 23), 0.001):
            y = dance.decode(dance.encode(x, Rice(error=error))).astype(np.float64)
            for start in range(0, numel, CHUNK):
                chunk = slice(start, start + CHUNK)
                assert norm(y[chunk] - x[chunk]) <= error * norm(x[chunk]), (numel, error)


@pytest.mark.parametrize("name", FAMILIES)
def test_the_stochastic_error_holds_on_average_and_is_bounded(name: str) -> None:
    num_seeds = 30
    for numel in (3, CHUNK + 70):
        x = draw(name, numel)
        for error in (0.001, 0.03, 0.25, 0.5, 1.0, 4.0) if x.any() else ():
            codec = Rice(error=error, rounding="stochastic")
            squares = np.array([relative_error(x, codec, seed) for seed in range(num_seeds)]) ** 2 / error**2
            assert squares.max() <= 2.5**2
            # Hoeffding's inequality, for terms of at most 2.5^2 / n and a chance of e^-18.
            assert squares.mean() <= 1 + 3 * 2.5**2 / np.sqrt(num_seeds * min(numel, CHUNK))


@pytest.mark.parametrize(("dtype", "unit"), [("float16", 2.0**-11), ("bfloat16", 2.0**-8)])
@pytest.mark.parametrize("name", ["gaussian", "signs", "constant", "spike", "half", "huge", "denormal"])
def test_a_result_of_16_bits_adds_only_its_rounding(name: str, dtype: str, unit: float) -> None:
    with np.errstate(all="ignore"):
        raw = reference.store(draw(name, CHUNK + 9), dtype)
    x = reference.load(raw, dtype).astype(np.float64)
    for error in np.geomspace(0.001, 0.5, 12):
        packet = dance.encode(cases.to_arrays(raw, dtype), Rice(error=error))
        assert norm(dance.decode(packet, out=np.empty(x.size, np.float32)) - x) <= error * norm(x)
        y = reference.load(cases.to_raw(dance.decode(packet)), dtype)
        assert norm(y - x) <= (
            2 * error if name == "denormal" else min(2 * error, error + 1.5 * unit)
        ) * norm(x)


@pytest.mark.parametrize("rounding", ROUNDINGS)
def test_normal_values_have_nearly_the_allowed_error(rounding: str) -> None:
    x = draw("gaussian", 16 * CHUNK)
    for error in (0.001, 0.0123, 0.3):
        assert 0.96 * error < relative_error(x, Rice(error=error, rounding=rounding)) <= error


@pytest.mark.parametrize("codec", Rice.examples)
def test_ones_and_zeros_are_exact(codec: str) -> None:
    assert (dance.decode(dance.encode(np.ones(CHUNK + 5, np.float32), codec)) == 1).all()
    x = draw("ties", CHUNK + 5)
    assert not dance.decode(dance.encode(x, codec))[x == 0].any()


@pytest.mark.parametrize("option", ["error=0.4", "error=3", "bits=1", "bits=2.5"])
def test_stochastic_rounding_has_no_bias(option: str) -> None:
    x = draw("gaussian", 2000) * np.geomspace(0.2, 1, 2000, dtype=np.float32)
    codec = dance.codec(f"rice:{option},rounding=stochastic")
    errors = np.array([dance.decode(dance.encode(x, codec, seed=seed)) - x for seed in range(2000)], float)
    # Without bias the squared mean error falls as 1 / seeds.
    assert (errors.mean(axis=0) ** 2).sum() < 1.25 * errors.var(axis=0).sum() / len(errors)
    # Nothing shrinks towards zero. With `bits` the step depends on the noise.
    along_x = errors @ x / (x @ x)
    allowed = 4 / x.size if codec.fixed_size else 0
    assert abs(along_x.mean()) < allowed + 4 * along_x.std() / np.sqrt(len(errors))


def count_used_bits(packet: dance.Packet) -> float:
    num_chunks = -(-packet.numel // CHUNK)
    return 32 * (num_chunks + int(packet.payload.view("<u4")[num_chunks - 1])) / packet.numel


@pytest.mark.parametrize("rounding", ROUNDINGS)
@pytest.mark.parametrize("name", ["gaussian", "layers"])
def test_bits_fill_the_packet_with_one_relative_step(name: str, rounding: str) -> None:
    x = draw(name, 60 * CHUNK)
    oracle = reference.codec("rice:bits=1")
    for bits in (0.25, 1, 1.7, 2, np.pi, 5):
        packet = dance.encode(x, Rice(bits=bits, rounding=rounding))
        assert bits <= 8 * len(packet.payload) / x.size < bits + 0.001
        assert count_used_bits(packet) > bits - min(0.045, 0.022 * bits)
        chunks = oracle.split(packet.payload.tobytes(), x.size)
        steps = [
            np.frombuffer(data, "<f4", 1)[0] / norm(values)
            for (data, _), values in zip(chunks, x.reshape(-1, CHUNK), strict=True)
            if data
        ]
        assert max(steps) < 1.0001 * min(steps)


@pytest.mark.parametrize("name", FAMILIES)
def test_from_four_bits_on_any_input_contracts(name: str) -> None:
    for numel in (1, 70, 3 * CHUNK + 1):
        x = draw(name, numel)
        for bits in (4, 4.3, 6, 11) if norm(x) > 2.0**-100 else ():
            codec = Rice(bits=bits)
            assert relative_error(x, codec) ** 2 <= 1 - codec.contraction


@pytest.mark.parametrize("bits", [1, 1.5, 2, 4])
def test_few_stochastic_bits_are_near_the_entropy(bits: float) -> None:
    x = draw("gaussian", 30 * CHUNK)
    packet = dance.encode(x, Rice(bits=bits, rounding="stochastic"))
    y = dance.decode(packet).reshape(-1, CHUNK)
    steps = np.where(y == 0, np.inf, abs(y)).min(axis=1, keepdims=True)
    shares = np.unique(np.rint(y / steps), return_counts=True)[1] / x.size
    assert bits < -(shares * np.log2(shares)).sum() + 0.36


def test_heavy_tails_and_outliers_take_fewer_bits_than_normal_values() -> None:
    for error in (0.001, 0.02, 0.3):
        normal = count_bits(draw("gaussian", 8 * CHUNK), Rice(error=error))
        for name in ("spike", "cauchy", "layers", "mixed"):
            assert count_bits(draw(name, 8 * CHUNK), Rice(error=error)) < normal


@pytest.mark.parametrize("codec", ["rice:bits=2,rounding=stochastic", "rice:bits=5", "rice:error=0.003"])
@pytest.mark.parametrize("name", ["layers", "signs", "nan"])
def test_a_sampled_search_on_any_threads_equals_the_oracle(name: str, codec: str) -> None:
    """test_bits has too few chunks for a sample."""
    numel = 27 * CHUNK + 100
    x = (
        draw(name, numel)
        if name in FAMILIES
        else np.where(np.arange(numel) % 9000, draw("cauchy", numel), np.nan)
    )
    x = x.astype(np.float32)
    expected = reference.packet(codec, x, seed=7)
    assert dance.encode(x, codec, seed=7, nonfinite="zero").to_bytes() == expected
    with small_grains(), dance.codecs._native.num_threads(3):
        assert dance.encode(x, codec, seed=7, nonfinite="zero").to_bytes() == expected


@pytest.mark.parametrize("codec", Rice.examples)
def test_changed_payloads_are_judged_and_decoded_as_by_the_oracle(codec: str) -> None:
    rng = np.random.default_rng(0)
    packet = reference.encode(reference.codec(codec), draw("layers", 300) + draw("cauchy", 300)).packet
    verdicts = set()
    for _ in range(300):
        payload = np.frombuffer(packet.payload, np.uint8).copy()
        for bit in rng.integers(8 * payload.size, size=rng.integers(1, 3)):
            payload[bit // 8] ^= 1 << bit % 8
        data = reference.frame(reference.fields(packet), payload.tobytes())
        verdicts.add(verdict := reference.verdict(data))
        if verdict:
            with pytest.raises(dance.FrameError, match="rice: chunk 0"):
                dance.Packet.from_bytes(data)
        else:
            expected = packet.codec.decode(payload.tobytes(), packet.numel, "float32", 0)
            assert dance.decode(dance.Packet.from_bytes(data)).tobytes() == expected.tobytes()
    assert verdicts == {"", "payload", "codes"}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("rice:error=0.0009", r"\[0.001, 4\] for error, got 0.0009"),
        ("rice:error=nan", "for error, got nan"),
        ("rice:bits=12", r"\[0.25, 11\] for bits, got 12"),
        ("rice:bits=2,error=0.1", "only one of them"),
        ("rice:rounding=up", "nearest|stochastic"),
    ],
)
def test_wrong_options_are_named(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=says):
        dance.codec(text)


def test_a_header_gives_the_codec_and_another_is_refused() -> None:
    x = draw("gaussian", 100)
    for codec in (Rice(error=0.001), Rice(error=4), Rice(bits=2.3, rounding="stochastic")):
        data = dance.encode(x, codec).to_bytes()
        assert dance.Packet.from_bytes(data).codec == codec
        with pytest.raises(dance.FrameError, match=r"expected codec rice:error=0\.01,"):
            dance.Packet.from_bytes(data, expect=("rice", x.shape, "float32"))
