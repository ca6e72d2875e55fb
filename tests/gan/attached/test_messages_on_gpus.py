"""Exchanges, gossip and `attach` encode on simulated GPUs, with the bits of a run on CPUs alone."""

from __future__ import annotations

import io
from unittest import mock

import pytest
import simulated_gpu
import torch
from own_gans import descend, mlp
from pcie import count_copies
from processes import run_ranks

import dance
from benchmarks.gpu_counts import gans
from dance.codecs import _native
from dance.distributed.exchange import Expected, Message, ProcessGroupExchange
from dance.gan import attach
from dance.gan.attached.coding import torch_columns
from dance.gan.attached.coding.columns import Leaf, encode_all
from dance.gan.attached.coding.headers import allocate
from dance.gossip import GossipOptions
from dance.gossip.node import GossipNode

pytestmark = [pytest.mark.processes, pytest.mark.slow]
CPU = torch.device("cpu")
GPU = torch.device("cuda", 1)  # not the current one
WORLD_SIZE = 3


def with_gpu(rank, check, *args):
    """Runs ``check`` outside the default stream, and fails if a GPU could reorder its operations."""
    simulated_gpu.start(simulated_gpu.build())
    with torch.cuda.stream(torch.cuda.Stream(GPU)), torch.cuda.device(0):
        result = check(rank, *args)
    faults = simulated_gpu.faults()
    assert not faults, faults
    return result


def run_with_gpus(check, *args):
    simulated_gpu.require()
    return run_ranks(with_gpu, WORLD_SIZE, check, *args)


def without_kernels():
    return mock.patch.object(_native, "cuda_problem", return_value="built without CUDA")


def store_and_load(state, device):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, map_location=device)


def flatten(*networks):
    return torch.cat(
        [weight.detach().cpu().flatten() for network in networks for weight in network.parameters()]
    )


def check_exchange(rank):
    exchange = ProcessGroupExchange()
    peers = [peer for peer in range(WORLD_SIZE) if peer != rank]
    vectors = torch.randn(WORLD_SIZE, 5000, generator=torch.Generator().manual_seed(0))

    def send_to_all(packet):
        outbox = [Message(source=rank, target=peer, kind="x", packet=packet) for peer in peers]
        expected = [Expected(source=peer, target=rank, kind="x", shape=(5000,), device=GPU) for peer in peers]
        return exchange.deliver(outbox, expected)

    for codec in ("int8", "topk", "dgc", "lossless"):
        packet = dance.encode(vectors[rank].to(GPU), codec)
        sent_nbytes = packet.nbytes
        waits_before = simulated_gpu.host_waits()
        with count_copies(GPU) as copies:
            inbox = send_to_all(packet)
        assert simulated_gpu.host_waits() - waits_before == 1
        assert copies.blocking_sizes == []
        assert sum(copies.sizes) <= sent_nbytes + sum(message.packet.nbytes for message in inbox)
        for message in inbox:
            decoded = dance.decode(message.packet)
            assert decoded.device == GPU
            assert torch.equal(decoded.cpu(), dance.decode(dance.encode(vectors[message.source], codec)))
    packet = dance.encode(torch.full((5000,), torch.nan, device=GPU), "int8")
    with pytest.raises(dance.NonFiniteError):
        send_to_all(packet)
    assert not dance.decode(send_to_all(packet)[0].packet).any()


def test_an_exchange_copies_each_packet_once_and_waits_once():
    run_with_gpus(check_exchange)


def check_forms(rank):
    noise = torch.randn(64, 30, generator=torch.Generator().manual_seed(0))
    labels = noise.mul(9).round()
    inputs = [noise, noise.T, noise.half(), noise.log(), noise[:0], noise[0, 0], noise > 0, labels.long()]
    inputs.append(torch.cat([noise, labels], 1))
    kind = ("input", "sample", "feedback")[rank]

    def encode_on(device):
        return encode_all([Leaf(tensor.to(device), kind, dance.codec("int8"), 0) for tensor in inputs])

    for (_, cpu_data), (header, data) in zip(encode_on(CPU), encode_on(GPU), strict=True):
        assert data == cpu_data
        on_cpu = allocate(header, CPU)
        on_gpu = allocate(header, GPU)
        torch_columns.fill(on_cpu, header, memoryview(data))
        torch_columns.fill(on_gpu, header, memoryview(data))
        torch.testing.assert_close(on_gpu, on_cpu.to(GPU), rtol=0, atol=0, equal_nan=True, check_stride=True)


def test_labels_masks_and_samples_have_the_same_bytes_on_either_device():
    run_with_gpus(check_forms)


def gossip_on(rank, devices, codec, options):
    """Returns the model after four rounds on each of ``devices``, resuming in between."""
    torch.manual_seed(rank)
    model = torch.nn.Linear(40, 30)
    state = None
    for device in devices:
        gossip = dance.ChocoGossip(model.to(device), dance.topology.ring(WORLD_SIZE), codec, options=options)
        if state is not None:
            gossip.load_state_dict(store_and_load(state, device))
        for _ in range(4):
            model.weight.data.add_(torch.randn(30, 40).to(device))
            gossip.step()
        state = gossip.state_dict()
    return flatten(model)


def check_gossip(rank):
    devices = [(GPU, CPU), (CPU, GPU), (GPU, GPU)][rank]
    for codec, options in [
        ("sign", GossipOptions()),
        ("topk", GossipOptions()),
        ("int8", GossipOptions(memory="sum", rebuild_every=3)),
    ]:
        expected = gossip_on(rank, (CPU, CPU), codec, options)
        assert torch.equal(gossip_on(rank, devices, codec, options), expected)
        with without_kernels():
            assert torch.equal(gossip_on(rank, devices, codec, options), expected)
    with without_kernels(), pytest.raises(ValueError, match="move theta to the CPU"):
        GossipNode(torch.zeros(8, device=GPU), dance.topology.ring(WORLD_SIZE), rank)


def test_gossip_mixes_devices_and_resumes_on_the_other():
    run_with_gpus(check_gossip)


def train_on(rank, devices, precision, **options):
    """Returns the networks that this rank holds after an epoch on each of ``devices``."""
    dtype = torch.bfloat16 if precision == "bfloat16" else torch.float32
    state = None
    for epoch, device in enumerate(devices):
        torch.manual_seed(0)
        g = mlp(8, 64, 32).to(device, dtype)
        d = mlp(32, 64, 1).to(device, dtype)
        g_sgd = torch.optim.SGD(g.parameters(), 0.01, foreach=False)
        d_sgd = torch.optim.SGD(d.parameters(), 0.01, foreach=False)
        gan = attach(g, d, g_sgd, d_sgd, codec="eden:bits=2", every=1, main_has_data=True, **options)
        if state is not None:
            gan.load_state_dict(store_and_load(state, device))
        torch.manual_seed(WORLD_SIZE * epoch + rank)
        for real in gan.batches(torch.randn(4, 64, 32).to(device, dtype)):
            with torch.autocast(device.type, torch.bfloat16, enabled=precision == "autocast"):
                fake = g(gan.randn(64, 8, dtype=dtype, device=device))
            assert fake.device == device
            assert fake.dtype == (torch.float32 if precision == "float32" else torch.bfloat16)
            fake = fake.to(dtype)
            descend(d_sgd, (d(fake.detach()) - d(real)).mean())
            descend(g_sgd, -d(fake).mean())
        state = gan.state_dict()
        gan.close()
    return flatten(g, d) if rank == 0 else flatten(d)


def check_attach(rank, layout):
    devices = [(GPU, CPU), (CPU, GPU), (GPU, GPU)][rank]
    for precision in ("float32", "bfloat16", "autocast"):
        expected = train_on(rank, (CPU, CPU), precision, layout=layout)
        assert torch.equal(train_on(rank, devices, precision, layout=layout), expected), precision
    with without_kernels():
        assert torch.equal(train_on(rank, devices, precision, layout=layout), expected)


@pytest.mark.parametrize("layout", ["model-parallel", "data-parallel"])
def test_attach_mixes_devices_and_resumes_on_the_other(layout):
    run_with_gpus(check_attach, layout)


def train_with_extra_steps(rank):
    device = CPU if rank == 1 else GPU
    return train_on(rank, [device], "float32", layout="data-parallel", extra_steps=2).tolist()


def test_rounds_in_a_thread_leave_all_devices_with_equal_bits():
    _, on_cpu, on_gpu = run_with_gpus(train_with_extra_steps)
    assert on_cpu == on_gpu


def test_only_packets_cross_pcie():
    simulated_gpu.require()
    limits = {gans.RATIO: 1.2, gans.WAITS: 12}  # rank 0 waits five times for each site, and for its gradients
    for count in gans.measure():
        assert 0 < count.value <= limits[count.quantity], count
