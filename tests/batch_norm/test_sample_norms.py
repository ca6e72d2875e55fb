"""A discriminator's BatchNorm that normalizes each sample by itself."""

import copy
import pickle

import pytest
import simulated_gpu
import torch
from processes import run_ranks
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from dance.batch_norm import SampleNorms
from dance.batch_norm.per_sample import SHARE

BATCH = 2 + 3 * torch.randn(5, 3, 3, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def start(network):
    norms = SampleNorms([network])
    norms.begin_step(is_active=True)
    return norms


def test_it_equals_layer_norm_over_the_sample_and_standard_values():
    torch.manual_seed(0)
    layer = nn.BatchNorm2d(3).double()
    for tensor in (layer.weight, layer.bias, layer.running_mean, layer.running_var):
        nn.init.uniform_(tensor, 0.5, 2)
    batch = BATCH.clone().requires_grad_()
    standardized = functional.batch_norm(batch, layer.running_mean, layer.running_var).flatten(1)
    rows = torch.cat([standardized, batch.new_tensor([-1, 1] * 3).expand(5, 6)], 1)
    assert standardized.shape[1] / rows.shape[1] == SHARE
    normalized = functional.layer_norm(rows, [24], eps=0)[:, :18].view_as(batch)
    expected = normalized * layer.weight.view(3, 1, 1) + layer.bias.view(3, 1, 1)
    start(layer)

    results = []
    for output in (layer(batch), expected, checkpoint(layer, batch, use_reentrant=False)):
        (slope,) = torch.autograd.grad(output.sin().sum(), batch, create_graph=True)
        results.append([output, slope, *torch.autograd.grad(slope.square().sum(), [batch, layer.weight])])
    torch.testing.assert_close(results[0], results[1])
    torch.testing.assert_close(results[2], results[1])


@pytest.mark.parametrize("has_statistics", [True, False])
def test_a_sample_keeps_its_contrast_and_ignores_its_batch(has_statistics):
    layer = nn.BatchNorm2d(3, track_running_stats=has_statistics).double()
    start(layer)
    torch.testing.assert_close(layer(BATCH)[:1], layer(BATCH[:1]))
    assert layer(BATCH / 10).std() < 0.8 * layer(BATCH).std()


def test_eval_mode_follows_the_training_and_survives_an_overflow():
    """All samples have the same moments here, so the two modes agree in the end."""
    layer = nn.BatchNorm2d(3).double()
    batch = 4 + 0.5 * functional.layer_norm(BATCH, BATCH.shape[1:], eps=0)
    norms = start(layer)
    for step in range(200):
        norms.begin_step(is_active=True)
        output = layer(batch * (torch.inf if step == 3 else 1))
        norms.end_step()
    layer(100 * batch)  # between two steps
    norms.remove()
    assert "forward" not in vars(layer)
    torch.testing.assert_close(layer.eval()(batch), output)


def test_rows_of_features_get_the_running_statistics():
    layer = nn.BatchNorm1d(18).double()
    layer(BATCH.flatten(1))
    expected = copy.deepcopy(layer).eval()(BATCH.flatten(1))
    norms = start(layer)
    layer(BATCH.flatten(1))
    norms.end_step()
    torch.testing.assert_close(layer(BATCH.flatten(1)), expected)


def test_copies_are_plain():
    layer = nn.BatchNorm2d(3).double()
    start(layer)
    for twin in (copy.deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        torch.testing.assert_close(twin(BATCH), functional.batch_norm(BATCH, None, None, training=True))


def test_a_layer_that_cannot_be_replaced_is_refused():
    replicas = nn.DataParallel(nn.BatchNorm2d(3))
    replicas.device_ids = [0, 1]
    with pytest.raises(ValueError, match=r"nn\.DataParallel.*gan\.randn"):
        start(replicas)


def check_gpu(rank, library):
    simulated_gpu.start(library)
    results = []
    for device in ("cpu", "cuda:1"):
        layer = nn.BatchNorm2d(3).to(device)
        norms = start(layer)
        output = layer(BATCH.float().to(device))
        output.square().sum().backward()
        norms.end_step()
        results.append([tensor.cpu() for tensor in (output, layer.weight.grad, layer.running_var)])
    torch.testing.assert_close(*results)
    assert simulated_gpu.faults() == []


@pytest.mark.slow
@pytest.mark.processes
def test_a_gpu_gives_the_result_of_the_cpu():
    simulated_gpu.require()
    run_ranks(check_gpu, 1, simulated_gpu.build())
