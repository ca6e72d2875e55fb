"""A codec in Python in one process: results against plain NumPy, untrusted packets, and its mistakes."""

from __future__ import annotations

import pickle
import zlib
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from python_codecs import Halves, Top

import dance
import dance.operators
from dance.codecs import _native, base
from dance.gossip.step_size import default_step_size


@pytest.fixture(autouse=True)
def _forget_new_classes():
    classes = dict(base.CLASSES)
    yield
    base.CLASSES.clear()
    base.CLASSES.update(classes)


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape).astype("float32")


def top(x, ratio):
    count = int(np.ceil(ratio * x.size))
    return np.where(abs(x) >= np.sort(abs(x).ravel())[-count], x, 0)


def define(encode=Halves.encode, decode=Halves.decode, **attributes):
    return type("Mine", (dance.Codec,), {"encode": encode, "decode": decode, **attributes})


def forge(payload, numel=4, name="Top", **parameters):
    """Returns a packet with right checksums."""
    spec = _native.Spec(id=255, count=zlib.crc32(name.encode()), **parameters)
    array = np.frombuffer(payload + b"\0", "uint8")
    return _native.header_write(spec, 0, numel, 0, 0, 0, _native.address(array), len(payload)) + payload


@pytest.mark.parametrize("shape", [(), (0,), (3, 0), (1,), (1001,), (2, 3, 5)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_a_packet_crosses_the_wire(shape, dtype):
    x = torch.tensor(normal(*shape)).to(dtype)
    data = dance.encode(x, Halves()).to_bytes()
    packet = dance.Packet.from_bytes(data, expect=("Halves", shape, dtype))
    assert torch.equal(dance.decode(packet, out=torch.empty_like(x)), x.half().to(dtype))
    decoded = dance.decode(pickle.loads(pickle.dumps(dance.encode(x, "Halves"))))
    assert (decoded.dtype, decoded.shape) == (dtype, x.shape)


def test_shape_and_options_travel_as_the_format_says():
    x = normal(2, 3, 5)
    data = dance.encode(x, Top(ratio=1 / 3)).to_bytes()
    payload = b"2x3x5:ratio=0.3333333333333333\n" + Top(1 / 3).encode(x)
    assert data == forge(payload, numel=30)
    packet = dance.Packet.from_bytes(data)
    assert packet.codec == Top(1 / 3) == dance.codec(str(packet.codec))
    assert np.array_equal(dance.decode(packet), top(x, 1 / 3).ravel())
    with pytest.raises(dance.FrameError, match=r"expected codec Top, got Top:ratio=0\.33"):
        dance.Packet.from_bytes(data, expect=(Top(), x.shape, "float32"))


def test_feedback_differences_and_sums_equal_numpy():
    feedback = dance.ErrorFeedback(Top())
    residual, reference, expected_reference = np.zeros((3, 100), "float32")
    for step in range(5):
        x = normal(100, seed=step)
        sent = top(x + residual, 0.25)
        residual = x + residual - sent
        packet = feedback.encode(x, "w")
        assert np.array_equal(dance.decode(packet), sent)
        assert np.array_equal(feedback.residual("w"), residual)
        expected_reference += (x - expected_reference).astype("float16")
        dance.encode_difference(x, reference, Halves())
        assert np.array_equal(reference, expected_reference)
    packets = [packet, dance.encode(x, Halves()), dance.encode(x, "lossless")]
    total = sent + x.astype("float16") + x
    assert np.array_equal(dance.reduce(packets), total)
    kept = residual.copy()
    assert np.array_equal(
        dance.decode(dance.reduce(packets, codec=Top(), residual=kept)), top(total + residual, 0.25)
    )
    assert np.array_equal(kept, total + residual - top(total + residual, 0.25))


def test_the_residual_of_bfloat16_inputs_loses_nothing():
    feedback = dance.ErrorFeedback(Top())
    inputs = torch.tensor(normal(8, 100)).bfloat16()
    sent = sum(dance.decode(feedback.encode(x, "w")).double() for x in inputs)
    error = inputs.double().sum(0) - sent - feedback.residual("w")
    assert error.abs().max() < 16 * 2.0**-22  # two roundings in each step, of values below 8


def test_saved_residuals_open_without_the_class():
    feedback = dance.ErrorFeedback(define()())
    feedback.encode(normal(9), "w")
    del base.CLASSES["Mine"]
    resumed = dance.ErrorFeedback("int8")
    resumed.load_state_dict(feedback.state_dict())
    assert np.array_equal(resumed.residual("w"), normal(9) - normal(9).astype("float16"))


def test_the_codec_never_sees_values_that_are_not_finite():
    x = np.array([1.0, np.nan, 2.0], "float32")
    with pytest.raises(dance.NonFiniteError, match="Halves: element 1") as error:
        dance.encode(x, Halves())
    assert dance.decode(error.value.packet).tolist() == [1.0, 0.0, 2.0]
    assert dance.decode(dance.encode(x, Halves(), nonfinite="zero")).tolist() == [1.0, 0.0, 2.0]


def test_the_measured_contraction_gives_the_step_size_of_the_compiled_codec():
    ring = dance.topology.ring(8)
    assert Top(0.1).contraction == 0.1
    assert default_step_size(Top(0.1), ring) == pytest.approx(default_step_size("topk:ratio=0.1", ring))
    noisy = define(lambda self, x: Halves().encode(x * np.random.default_rng().uniform(0.9, 1.0)))()
    assert (noisy.bounded, noisy.contraction) == (True, None)
    with pytest.raises(ValueError, match="may set it in its class"):
        default_step_size(noisy, ring)
    assert default_step_size(define(type(noisy).encode, contraction=0.2)(), ring) == pytest.approx(0.6)
    with pytest.raises(ValueError, match="have no bound"):
        dance.ErrorFeedback(define(lambda self, x: Halves().encode(-x))())


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (forge(b"\n", name="os.system"), "a codec in Python that this process lacks.*at every rank"),
        (forge(b""), "4 elements cannot have a payload of 0"),
        (forge(b"\n" * 1057), "4 elements cannot have a payload of 1057"),
        (forge(b"\n", numel=0), "0 elements cannot have"),
        (forge(b"\n", block=32), "no parameter but"),
        (forge(b"data"), "does not begin with a line"),
        (forge(b"9999999999999x2\n"), "but the header 4 elements"),
        (forge(b":bits=2\n"), "unknown option 'bits=2'.*the same class"),
        (forge(b":ratio=x\n"), "expected a number"),
        (forge(b":\xff\n"), "utf-8"),
        (forge(b"\n123"), "Top: decode failed on 3 bytes"),
        (forge(b"\n" + np.int32(4).tobytes() + bytes(4)), "IndexError"),
        (forge(b"\n" + bytes(4) + np.float32("nan").tobytes()), "NaN or infinity"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_packet_is_refused_and_changes_nothing(data, message):
    out = np.ones(4, "float32")
    with pytest.raises(dance.FrameError, match=message):
        dance.decode(dance.Packet.from_bytes(data), out=out)
    assert out.tolist() == [1.0] * 4


@pytest.mark.parametrize(
    ("methods", "message"),
    [
        ({"encode": lambda self, x: x}, "expected encode to return bytes, got ndarray"),
        (
            {"encode": lambda self, x: bytes(2000)},
            "2000 bytes for 6 elements, but a payload has at most 1072",
        ),
        ({"decode": lambda self, data, shape: np.zeros(6)}, r"shape \(2, 3\), got float64 of shape \(6,\)"),
        ({"decode": lambda self, data, shape: np.zeros(shape, "int8")}, "floats of shape .*, got int8"),
        ({"decode": lambda self, data, shape: None}, "got object"),
    ],
)
def test_a_wrong_result_is_named_and_leaves_the_residual(methods, message):
    residual = np.ones((2, 3), "float32")
    with pytest.raises((ValueError, dance.FrameError), match=message):
        dance.encode_feedback(normal(2, 3), residual, define(**methods)())
    assert (residual == 1.0).all()


def test_decode_gets_nothing_that_encode_has_kept():
    def encode(self, x):
        self.kept = x
        return b""

    with pytest.raises(dance.FrameError, match="no attribute 'kept'"):
        dance.decode(dance.encode(normal(3), define(encode, lambda self, data, shape: self.kept)()))


def test_classes_that_receivers_could_not_repeat_are_refused():
    with pytest.raises(TypeError, match=r"implement decode\(self, data, shape\)"):
        define(decode=lambda self, data: data)
    with pytest.raises(TypeError, match=r"implement encode\(self, x\)"):
        type("Mine", (dance.Codec,), {})
    with pytest.raises(TypeError, match=r"make it a @dataclass\(frozen=True\)"):
        define(__init__=lambda self: None)
    with pytest.raises(TypeError, match="a name that dance does not use, got 'int8'"):
        define(name="int8")
    with pytest.raises(TypeError, match=r"int8 is compiled; derive from dance\.Codec"):
        type("Mine", (dance.codecs.Int8,), {})
    for options in ({"__annotations__": {"on": bool}, "on": True}, {"__annotations__": {"on": int}}):
        with pytest.raises(ValueError, match=r"options of type int, float or str .* with a default"):
            dance.encode(normal(3), dataclass(frozen=True)(define(**options))(on=False))
    with pytest.raises(ValueError, match=r"pass an instance, Halves\(\)"):
        dance.encode(normal(3), Halves)


def test_a_class_that_is_defined_again_replaces_the_first():
    first = define()()
    dance.encode(normal(3), first)
    assert dance.codec("Mine") == first
    second = define()()
    assert dance.codec("Mine") == second
    with pytest.raises(ValueError, match="a later class has taken its name"):
        dance.encode(normal(3), first)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:Dynamo")  # the core ends its graphs
def test_it_runs_within_a_compiled_function_but_not_as_an_operator():
    step = torch.compile(lambda x: dance.decode(dance.encode(2 * x, Halves())) + 1, backend="eager")
    x = torch.tensor(normal(100))
    assert torch.equal(step(x), (2 * x).half().float() + 1)
    with pytest.raises(ValueError, match=r"dance\.encode outside the compiled part"):
        torch.ops.dance.encode(x, "Halves")
