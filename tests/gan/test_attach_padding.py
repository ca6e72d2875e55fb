"""The padding of a generator's batches at one of two sites, without communication."""

from __future__ import annotations

import warnings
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


def begin_training(generator=None):
    if generator is None:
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


GLOBAL_FEATURES = []


class Keeper(nn.Module):
    """Passes its hidden tensor to the script in one of several ways."""

    def __init__(self, way):
        super().__init__()
        self.norm = nn.BatchNorm1d(4)
        self.head = nn.utils.spectral_norm(nn.Linear(4, 2))
        self.way = way
        self.features = {"layers": []}
        self.notes = SimpleNamespace()
        self.num_calls = 0

    def forward(self, noise, features):
        hidden = self.norm(noise)
        self.num_calls += 1
        if self.way == "attribute" or (self.way == "second call" and self.num_calls == 2):
            self.hidden = hidden
        elif self.way == "list":
            self.features["layers"].append(hidden)
        elif self.way == "object":
            self.notes.hidden = hidden.detach().numpy()
        elif self.way == "argument":
            features.append(hidden)
        elif self.way == "global":
            GLOBAL_FEATURES.append(hidden)
        self.batch_size = len(noise)
        return self.head(hidden)


@pytest.mark.parametrize("way", ["attribute", "second call", "list", "object", "argument", "global"])
def test_a_generator_that_keeps_a_tensor_is_not_padded(way):
    generator, training = begin_training(Keeper(way))
    features = []
    with warnings.catch_warnings(record=True) as records:
        warnings.simplefilter("always")
        for _ in range(3):
            generator(training.sectors.randn(8, 4), features)
    lists = [*features, *generator.features["layers"], *GLOBAL_FEATURES]
    GLOBAL_FEATURES.clear()
    attributes = [owner.hidden for owner in (generator, generator.notes) if hasattr(owner, "hidden")]
    assert [len(hidden) for hidden in lists + attributes] == ([8] if attributes else [8, 8, 8])
    assert generator.num_calls == 3
    assert ["would keep a tensor" in str(record.message) for record in records] == [True]


@pytest.mark.parametrize("is_global", [False, True])
def test_a_generator_is_not_padded_while_a_hook_sees_a_layer(is_global):
    generator, training = begin_training(Keeper(None))
    sizes = set()
    register = nn.modules.module.register_module_forward_hook
    if not is_global:
        register = generator.norm.register_forward_hook
    with (
        register(lambda layer, inputs, output: sizes.add(len(output))),
        pytest.warns(UserWarning, match="hook"),
    ):
        generator(training.sectors.randn(8, 4), [])
    assert sizes == {8}
    generator(training.sectors.randn(8, 4), [])
    assert generator.batch_size == 32


def test_hooks_that_see_no_hidden_tensor_allow_padding():
    generator, training = begin_training(Keeper(None))
    generator.register_forward_hook(lambda *_: None)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        generator(training.sectors.randn(8, 4), [])
    assert generator.batch_size == 32


class Returner(nn.BatchNorm1d):
    def forward(self, noise, detaches):
        hidden = super().forward(noise)
        self.batch_size = len(noise)
        return hidden.square(), hidden.detach() if detaches else hidden


def test_a_returned_hidden_tensor_leads_to_the_image_or_is_detached():
    generator, training = begin_training(Returner(4))
    generator(training.sectors.randn(8, 4), True)
    assert generator.batch_size == 32
    with pytest.warns(UserWarning, match="detached"):
        image, hidden = generator(training.sectors.randn(8, 4), False)
    assert torch.equal(torch.autograd.grad(image.sum(), hidden)[0], 2 * hidden)
