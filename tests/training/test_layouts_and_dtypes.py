"""State keeps its layout and dtype when it is saved or sent, and models may have several dtypes."""

from __future__ import annotations

from functools import partial

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from simulated_ranks import on_gpu
from torch import nn

import dance.gan
from dance.base.packing import pack, unpack
from dance.distributed.engine.pieces import Pieces
from dance.elastic import Checkpoints
from dance.local_sgd import LocalSGD
from dance.lowrank.look_ahead import LookAhead
from dance.state.optimizer_states import load_state, save_state
from dance.synchronous.state_transfer import map_tensors
from dance.synchronous.training_state import TrainingState


class MasterWeights(torch.optim.Optimizer):
    """Keeps contiguous float32 weights beside the parameters."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.float().contiguous())
            master.view(-1).sub_(param.grad.flatten(), alpha=0.01)
            param.copy_(master)


OPTIMIZERS = {
    "fused Adam": (torch.float32, partial(torch.optim.Adam, fused=True)),
    "fused SGD": (torch.float32, partial(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True)),
    "NAdam": (torch.bfloat16, torch.optim.NAdam),  # has a scalar in float32
    "master weights": (torch.bfloat16, MasterWeights),
}


def build(kind):
    dtype, make_optimizer = OPTIMIZERS[kind]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(4, 8, 3, padding=1), nn.Conv2d(8, 4, 1))
    model.to(dtype=dtype, memory_format=torch.channels_last)
    return model, make_optimizer(model.parameters())


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        inputs = torch.linspace(-1, 1 + step, 2 * 4 * 5 * 5).view(2, 4, 5, 5).to(model[0].weight)
        model(inputs).square().mean().backward()
        optimizer.step()


def assert_same_state(found, expected):
    """Compares the values, dtypes and strides of two optimizers' states."""
    options = {"rtol": 0, "atol": 0, "check_stride": True}
    torch.testing.assert_close(found.state_dict()["state"], expected.state_dict()["state"], **options)


def copy_by_checkpoints(folder, source, target):
    Checkpoints(folder, model=source[0], optimizer=source[1]).save(2)
    Checkpoints(folder, model=target[0], optimizer=target[1]).resume()


def copy_as_to_a_joining_node(_folder, source, target):
    donor, receiver = (
        TrainingState(model, [optimizer], {}, codec="none", look_ahead=LookAhead(0))
        for model, optimizer in (source, target)
    )
    receiver.load(unpack(bytearray(pack(donor.snapshot()))))


@pytest.mark.parametrize("copy", [copy_by_checkpoints, copy_as_to_a_joining_node])
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_copied_optimizer_continues_with_the_same_bits(tmp_path, kind, copy):
    source, target = build(kind), build(kind)
    train(*source, range(2))
    copy(tmp_path, source, target)
    train(*source, range(2, 4))
    train(*target, range(2, 4))
    assert_same_state(target[1], source[1])
    torch.testing.assert_close(target[0].state_dict(), source[0].state_dict(), rtol=0, atol=0)


def test_a_state_that_was_stored_contiguous_takes_the_layout_of_the_weights():
    source, target = build("fused Adam"), build("fused Adam")
    train(*source, range(2))
    load_state(target[1], map_tensors(source[1].state_dict(), lambda _, tensor: tensor.contiguous()))
    assert_same_state(target[1], source[1])


def test_a_state_without_notes_stays_contiguous_for_an_optimizer_of_the_script():
    source, target = build("master weights"), build("master weights")
    train(*source, range(2))
    load_state(target[1], source[1].state_dict())
    assert target[1].state[target[0][0].weight]["master"].is_contiguous()


@pytest.mark.parametrize("evidence", ["note", "fused"])
def test_an_optimizer_of_the_script_can_get_the_layout_of_the_weights(evidence):
    model, optimizer = build("master weights")
    weight = model[0].weight
    optimizer.state[weight]["master"] = torch.zeros_like(weight)
    state = save_state(optimizer) if evidence == "note" else optimizer.state_dict()
    optimizer.param_groups[0]["fused"] = evidence == "fused"
    load_state(optimizer, map_tensors(state, lambda _, tensor: tensor.contiguous()))
    assert optimizer.state[weight]["master"].stride() == weight.stride()


def test_the_usual_state_follows_a_model_of_another_dtype(tmp_path):
    source, target = build("fused Adam"), build("fused Adam")
    train(*source, range(2))
    target[0].bfloat16()
    copy_by_checkpoints(tmp_path, source, target)
    assert target[1].state[target[0][0].weight]["exp_avg"].dtype == torch.bfloat16


def test_packing_keeps_the_order_of_dimensions():
    values = torch.arange(120.0).view(2, 3, 4, 5)
    tensors = [values.contiguous(memory_format=torch.channels_last), values.permute(3, 0, 2, 1)]
    data = pack(tensors)
    torch.testing.assert_close(unpack(bytearray(data)), tensors, check_stride=True)
    assert unpack(bytearray(pack(values[:, ::2]))).is_contiguous()
    with pytest.raises(ValueError, match="not a packed state"):
        unpack(bytearray(data.replace(b"[0, 2, 3, 1]", b"[0, 2, 3, 3]")))


def train_gan(kind, options, folder, epochs):
    (generator, g_optimizer), (discriminator, d_optimizer) = build(kind), build(kind)
    gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer, checkpoints=folder, **options)
    for epoch in range(gan.epoch, epochs):
        for _ in gan.batches(range(2)):
            train(discriminator, d_optimizer, [epoch])
            train(generator, g_optimizer, [epoch])
    gan.close()
    return g_optimizer


def resume_gans(folder, _rank):
    for kind in ("fused Adam", "master weights"):
        for index, options in enumerate([{"method": "synchronous"}, {"layout": "data-parallel", "every": 1}]):
            run = partial(train_gan, kind, options | {"codec": "none"})
            run(folder / f"{kind} {index}", 1)
            assert_same_state(run(folder / f"{kind} {index}", 2), run(None, 2))


@pytest.mark.processes
def test_gans_resume_with_the_same_bits(tmp_path):
    run_ranks(partial(resume_gans, tmp_path), 2)


def check_refusals():
    with pytest.raises(RuntimeError, match="several dtypes"):
        torch._foreach_copy_([torch.zeros(2), torch.zeros(2).bfloat16()], [torch.ones(2), torch.ones(2)])
    for kind, key in (("fused Adam", "exp_avg"), ("fused SGD", "momentum_buffer")):
        for spoil in (torch.Tensor.contiguous, torch.Tensor.double):
            model, optimizer = build(kind)
            train(model, optimizer, range(2))
            state = optimizer.state[model[0].weight]
            state[key] = spoil(state[key])
            with pytest.raises(RuntimeError, match="same dtype, device, and layout"):
                train(model, optimizer, range(1))


def train_two_dtypes(rank):
    check_refusals()
    tensors = [torch.zeros(2).bfloat16(), torch.zeros(3)]
    Pieces(tensors).scatter((0, 5), torch.arange(5.0))
    assert [tensor.tolist() for tensor in tensors] == [[0, 1], [2, 3, 4]]

    weights = []
    for method in ("local SGD", "synchronous"):
        torch.manual_seed(0)
        networks = [nn.ModuleList([nn.Linear(8, 8).bfloat16(), nn.Linear(8, 1)]) for _ in range(2)]
        optimizers = [torch.optim.SGD(network.parameters(), 0.1) for network in networks]
        model = networks[0]
        if method == "local SGD":
            run = LocalSGD(model, every=1, codec="none")
        else:
            run = dance.gan.attach(*networks, *optimizers, method="synchronous", codec="none")
        for _ in range(2) if method == "local SGD" else run.batches(range(2)):
            optimizers[0].zero_grad()
            model[1](model[0](torch.full((2, 8), 1.0 + rank).bfloat16()).float()).sum().backward()
            optimizers[0].step()
            if method == "local SGD":
                run.step()
        run.close()
        weights += [param.detach() for param in model.parameters()]
    return weights


@pytest.mark.processes
@pytest.mark.slow
def test_two_dtypes_train_on_a_simulated_gpu_that_refuses_what_cuda_would_spoil():
    simulated_gpu.require()
    first, second = run_ranks(partial(on_gpu, train_two_dtypes), 2)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
