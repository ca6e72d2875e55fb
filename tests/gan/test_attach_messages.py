"""Tensors and nested values on their way between the ranks of `attach`, and what a faulty peer may send."""

from __future__ import annotations

import json
import sys
import zlib
from collections import namedtuple
from types import ModuleType

import pytest
import torch
import torch.distributed as dist
from processes import run_ranks

import dance
from dance.distributed.exchange import Channels, Meters
from dance.errors import PeerError
from dance.gan.attached.base.codecs import Codecs
from dance.gan.attached.base.role import Progress
from dance.gan.attached.coding import torch_columns
from dance.gan.attached.coding.columns import Leaf, decode_in_core, encode_all
from dance.gan.attached.coding.headers import Arrival, allocate
from dance.gan.attached.links.peer_links import Links
from dance.gan.common import trees


def through(tensor, kind, codec):
    [(header, data)] = encode_all([Leaf(tensor, kind, dance.codec(codec), 0)])
    header = json.loads(json.dumps(header))
    arrival = Arrival(header, memoryview(data), allocate(header, tensor.device))
    if not decode_in_core(arrival):
        torch_columns.fill(arrival.tensor, header, arrival.data)
    return arrival.tensor, len(data)


def noise(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("dtype", trees.DTYPES.values(), ids=str)
@pytest.mark.parametrize("shape", [(), (0, 3), (1,), (5, 3, 4, 7)])
def test_without_a_codec_values_and_memory_order_stay(dtype, shape):
    tensor = (5 * noise(shape)).to(dtype)
    tensor = tensor.permute(2, 0, 3, 1) if len(shape) == 4 else tensor
    arrived, _ = through(tensor, "sample", "none")
    assert torch.equal(arrived, tensor)
    assert (arrived.dtype, arrived.stride()) == (dtype, tensor.stride()) or not tensor.numel()


@pytest.mark.parametrize(
    ("shape", "axis"),
    [((64, 30), 1), ((64, 1, 30), 2), ((8, 3, 100), 1), ((8, 100, 3), 2), ((8, 3, 9, 9), 1)],
)
@pytest.mark.parametrize(("codec", "levels"), [("int8", 254), ("int4", 14)])
def test_each_column_keeps_its_own_precision(shape, axis, codec, levels):
    """Columns have scales from 1e-4 to 1e4 and means of 100 scales; rounding loses half a level at most."""
    scales = torch.logspace(-4, 4, shape[axis]).view([-1 if k == axis else 1 for k in range(len(shape))])
    table = (noise(*shape) + 100) * scales
    arrived, nbytes = through(table, "sample", codec)
    columns, errors = (each.transpose(0, axis).flatten(1) for each in (table, (arrived - table).abs()))
    assert (errors.amax(1) <= 1.01 * (columns.amax(1) - columns.amin(1)) / (2 * levels)).all()
    assert nbytes < table.nbytes / 3


@pytest.mark.parametrize("kind", ["input", "sample", "feedback"])
@pytest.mark.parametrize("codec", ["fp16", "int8", "int4", "eden:bits=2", "topk", "dgc", "lossless"])
def test_the_core_gives_the_bytes_and_values_of_torchs_operations(kind, codec):
    table = noise(64, 30)
    labels = table.abs().mul(9).round()
    images = noise(4, 3, 9, 9)
    originals = [table, table.T, table[::2], table.bfloat16(), table.half(), table.double(), table.flatten()]
    originals += [table.log(), table * 8e37, table * 1e-40, torch.ones(1).expand(64, 30), noise(1, 300)]
    originals += [labels, labels * 1000, labels.long(), torch.cat([table, labels[:, :1]], 1), table[:2]]
    originals += [images, images.permute(0, 2, 3, 1), images.to(memory_format=torch.channels_last)]
    for channels in (2, 3, 4, 5):
        interleaved = noise(2, 11, 13, channels).permute(0, 3, 1, 2)
        originals += [interleaved, interleaved.bfloat16(), interleaved.round(), interleaved.flatten(2)]
    leaves = [Leaf(original, kind, dance.codec(codec), seed) for seed, original in enumerate(originals)]
    encodings = encode_all(leaves)
    assert encodings == torch_columns.to_bytes([torch_columns.Outgoing(*leaf) for leaf in leaves])
    arrivals = [
        Arrival(header, memoryview(data), allocate(header, table.device)) for header, data in encodings
    ]
    for (header, data, decoded), is_decoded in zip(arrivals, map(decode_in_core, arrivals), strict=True):
        assert is_decoded or header["form"] == "raw" or codec == "lossless"
        expected = allocate(header, table.device)
        torch_columns.fill(expected, header, data)
        if is_decoded:
            torch.testing.assert_close(decoded, expected, rtol=0, atol=0, equal_nan=True)


def test_the_core_refuses_damaged_tensors_and_decodes_the_others():
    leaves = [Leaf(noise(rows, 30), "sample", dance.codec("int8"), 0) for rows in (16, 32)]
    (header, data), (_, larger_data) = encode_all(leaves)
    damaged = [data[:length] for length in range(len(data))]
    damaged += [data + b"\0", data[:-1] + bytes([data[-1] ^ 1]), larger_data]
    arrivals = [Arrival(header, memoryview(payload), torch.empty(16, 30)) for payload in [*damaged, data]]
    assert [*map(decode_in_core, arrivals)] == [False] * len(damaged) + [True]


def test_feedback_of_small_columns_is_not_drowned():
    feedback = noise(512, 8) * torch.logspace(-8, 0, 8)
    arrived, _ = through(feedback, "feedback", "eden:bits=2")
    assert ((arrived - feedback).norm(dim=0) < 0.5 * feedback.norm(dim=0)).all()  # 0.34 for equal columns


def test_probabilities_labels_and_infinities_survive_compression():
    probabilities = noise(64, 30).mul(20).sigmoid()
    arrived, _ = through(probabilities, "sample", "eden:bits=2")
    assert 0 <= arrived.min() <= arrived.max() <= 1
    labels, mask = noise(64, 30).mul(9).round(), noise(64, 30).clamp_min(0).log()
    for exact in (labels, labels.long(), labels * 1000, torch.cat([noise(64, 9), labels[:, :1]], 1), mask):
        assert torch.equal(through(exact, "input", "int8")[0], exact)
    assert through(labels.long(), "input", "int8")[1] == labels.numel()


def nested(depth):
    return ["list", [nested(depth - 1)]] if depth else 0


def tensor(shape, **more):
    about = {"dtype": "float32", "shape": shape, "order": [*range(len(shape))], "form": "raw", "nbytes": 0}
    return [["tensor"], [{**about, "on_cpu": True, **more}]]


FAULTY = {
    "a terabyte": (tensor([1 << 38]), "2^28"),
    "an empty terabyte": (tensor([0, 1 << 38]), "2^28"),
    "many dimensions": (tensor([1] * 17), "16 dimensions"),
    "a negative size": (tensor([-1]), "shape"),
    "missing bytes": (tensor([4]), "shape"),
    "a missing packet": (tensor([4, 4], form="ranged"), "invalid"),
    "an unknown form": (tensor([4], form="packed"), "packed"),
    "an unknown dtype": (tensor([4], dtype="Tensor"), "Tensor"),
    "a missing tensor": ([["tensor"], []], "invalid"),
    "no report": ([0, []], "invalid"),
    "deep nesting": ([nested(40), []], "32 levels"),
    "deeper nesting": ("[" * 100_000, "invalid"),
    "a long description": (" " * (2 << 20), "1 MiB"),
    "any class": ([["record", [], "subprocess", "Popen"], []], "class"),
    "an unknown module": ([["record", [], "absent", "Record"], []], "invalid"),
}


def receives(rank):
    """Rank 1 sends each faulty message, and then sound ones that outgrow the posted receive."""
    errors = {}
    for name, (description, _) in FAULTY.items():
        group, links = dist.new_group(), Links(rank, Codecs("none"), Progress())
        if rank:
            text = description if isinstance(description, str) else json.dumps(description)
            head, channels = zlib.compress(text.encode()), Channels(group, (0, 1), [0], Meters())
            channels.send({0: bytearray(len(head).to_bytes(4, "little") + head)})
        else:
            links.connect(group, (0, 1), [1])
            with pytest.raises(PeerError) as raised:
                links.receive(1, object)
            errors[name] = str(raised.value)
        dist.barrier()
        (channels if rank else links).close()
    links.connect(dist.new_group(), (0, 1), [1 - rank])
    for numel in (10, 100_000, 65_500, 150_000, 1_000_000, 10):
        links.send({1 - rank: {"x": noise(numel) + rank}})
        assert torch.equal(links.receive(1 - rank, dict)["x"], noise(numel) + (1 - rank))
    dist.barrier()
    links.close()
    return errors


@pytest.mark.processes
def test_faulty_messages_are_refused_before_they_are_allocated():
    errors, _ = run_ranks(receives, 2)
    for name, (_, named) in FAULTY.items():
        assert named in errors[name], name


def test_a_value_that_contains_itself_is_refused():
    (endless := []).append(endless)
    with pytest.raises(ValueError, match="nested"):
        trees.split(endless)


def test_a_class_of_a_module_that_is_not_imported_is_refused(monkeypatch) -> None:
    module = ModuleType("models_of_a_site")
    module.Output = namedtuple("Output", ["size"], module=module.__name__)
    with monkeypatch.context() as at_sender:
        at_sender.setitem(sys.modules, module.__name__, module)
        structure, _ = trees.split(module.Output(1))
    with pytest.raises(ValueError, match="this script does not define"):
        trees.join(structure, [])
