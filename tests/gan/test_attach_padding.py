"""The padding of a generator's batches at one of two sites, without communication."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from dance.gan.attached.label_counts import TABLE_SHAPE, LabelCounts
from dance.gan.attached.local_training import LocalTraining
from dance.gan.attached.model_set import ModelSet


class EasyDict(dict):
    def __init__(self, **values):
        super().__init__(values)
        self.__dict__ = self


class Generator(nn.BatchNorm1d):
    def forward(self, noise, shape=(-1, 4)):
        self.batch_size = len(noise)
        return EasyDict(image=super().forward(noise).view(shape))


def begin_training():
    generator = Generator(4)
    models = ModelSet([generator], [torch.optim.Adam(generator.parameters())])
    shared_state = SimpleNamespace(labels=torch.zeros(1, *TABLE_SHAPE))
    training = LocalTraining(models, models, shared_state, corrects_steps=False)
    training.sectors.set_weights({0: 1, 1: 1})
    training.follow_sites([1, 1])
    return generator, training


def test_an_output_keeps_its_class():
    generator, training = begin_training()
    assert len(generator(training.sectors.randn(8, 4)).image) == 8
    assert generator.batch_size == 32


def test_changed_noise_gets_a_warning_instead_of_copies():
    generator, training = begin_training()
    generator(0.7 * training.sectors.randn(8, 4))
    assert generator.batch_size == 8
    with pytest.warns(UserWarning, match="inside the generator's forward"):
        training.follow_sites([1, 1])


def test_a_replica_uses_its_own_weights():
    generator, training = begin_training()
    replica = generator._replicate_for_data_parallel()
    replica.weight = torch.zeros(4)
    replica.bias = torch.ones(4)
    assert replica(training.sectors.randn(8, 4))["image"].eq(1).all()


def test_a_failed_padding_is_not_tried_again_after_a_resume():
    generator, training = begin_training()
    with pytest.warns(UserWarning, match="any batch size"):
        generator(training.sectors.randn(8, 4), (8, 4))
    generator, resumed_training = begin_training()
    resumed_training.load_state_dict(training.state_dict())
    generator(resumed_training.sectors.randn(8, 4), (8, 4))
    assert generator.num_batches_tracked == 1


def test_a_binary_label_is_completed_to_the_mixture():
    torch.manual_seed(0)
    tables = torch.zeros(2, *TABLE_SHAPE)
    sites = [LabelCounts(table, torch.device("cpu"), 3) for table in tables]
    batches = [torch.zeros(1000, 1), torch.ones(1000, 1)]
    for site, labels in zip(sites, batches, strict=True):
        site.count([labels])
        site.write_table(1.0)
    tables.copy_(tables.mean(0))
    for site, labels in zip(sites, batches, strict=True):
        site.read_table()
        padding = site.redraw(0, labels.repeat(3, 1))
        assert torch.cat([labels, padding]).mean().item() == pytest.approx(0.5, abs=0.05)
