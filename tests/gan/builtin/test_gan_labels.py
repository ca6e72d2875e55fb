"""Conditional runs: labels derived alike at every node, balanced, and given to both G and D."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tiny_gan import gradient_of, last_gradient
from torch import Tensor
from torch.nn.functional import softplus

from dance.data import ImageData
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.validation import validate
from dance.gan.builtin.data.batches import Batches
from dance.gan.builtin.data.labels import cycle_labels, draw_labels
from dance.gan.builtin.data.node_data import NodeData, adopt_num_classes, run_data
from dance.gan.builtin.models.losses import r1_penalty
from dance.gan.builtin.step import GNode, build_d_node

CONFIG = RunConfig(
    layout="model-parallel",
    conditional=True,
    num_classes=3,
    batch_size=6,
    latent=4,
    g_widths=(8,),
    d_widths=(7,),
    d_nodes=2,
    r1=0.0,
)


def part(count: int = 12) -> NodeData:
    generator = torch.Generator().manual_seed(1)
    return NodeData(
        images=torch.rand(count, 1, 3, 3, generator=generator) * 2 - 1, labels=torch.arange(count) % 3
    )


def labelled(own: NodeData) -> ImageData:
    return ImageData(
        name="d",
        images=own.images,
        labels=own.labels,
        test_images=own.images,
        test_labels=None,
        num_classes=3,
    )


def test_labels_are_balanced_and_follow_from_seed_and_round() -> None:
    for number in range(20):
        labels = draw_labels(CONFIG, number, 16)
        assert labels.dtype == torch.int64
        assert all(5 <= count <= 6 for count in torch.bincount(labels, minlength=3))
        assert torch.equal(labels, draw_labels(replace(CONFIG, algorithm="md-gan"), number, 16))
    assert not torch.equal(draw_labels(CONFIG, 0, 16), draw_labels(CONFIG, 1, 16))
    assert not torch.equal(draw_labels(CONFIG, 0, 16), draw_labels(replace(CONFIG, seed=1), 0, 16))


def test_labels_have_the_shares_that_were_stated() -> None:
    config = replace(CONFIG, label_shares=(1.0, 0.0, 3.0))
    counts = sum(torch.bincount(draw_labels(config, number, 10), minlength=3) for number in range(200))
    assert isinstance(counts, Tensor)
    # 2,000 labels of systematic samples: each of 200 is within one of its share.
    assert abs(counts[0].item() - 500) <= 100
    assert counts[1] == 0
    with pytest.raises(ValueError, match="label-shares"):
        validate(replace(config, label_shares=(0.0, 0.0)))
    with pytest.raises(ValueError, match="2 shares for 3 classes"):
        adopt_num_classes(replace(config, label_shares=(1.0, 2.0)), run_data(CONFIG, labelled(part())))


def test_the_labels_of_a_sample_take_turns() -> None:
    assert cycle_labels(7, 3).tolist() == [0, 1, 2, 0, 1, 2, 0]


def test_batches_keep_images_and_labels_together() -> None:
    own = part()
    batches = Batches(data=own, size=5, seed=0, node=1)
    assert own.labels is not None
    for step in range(4):
        for image, label in zip(batches.batch(step), batches.labels(step), strict=True):
            (place,) = (own.images == image).flatten(1).all(1).nonzero().flatten().tolist()
            assert own.labels[place] == label


def test_a_conditional_step_is_that_of_autograd() -> None:
    """D's gradient with R1 and its feedback, with the labels that G used."""
    config = replace(CONFIG, r1=1.0, r1_every=1)
    g, d = GNode(config, (1, 3, 3)), build_d_node(config, part(), 1)
    noise, labels = inputs = d.draw_inputs(5)
    fakes, net = g.generate(inputs).detach(), d.discriminator
    assert torch.equal(labels, draw_labels(CONFIG, 5, 6))
    torch.testing.assert_close(fakes, g.generator(noise, labels))
    reals, told = d.batches.batch(5), d.batches.labels(5)
    loss = softplus(-net(reals, told)).mean() + softplus(net(fakes, labels)).mean()
    expected = gradient_of(loss + r1_penalty(lambda images: net(images, told), reals), net)
    d.train(5, fakes, inputs)
    torch.testing.assert_close(last_gradient(net), expected)
    points = fakes.clone().requires_grad_()
    (expected,) = torch.autograd.grad(softplus(-net(points, labels)).mean(), points)
    torch.testing.assert_close(d.compute_feedback(fakes, inputs), expected)
    d = build_d_node(replace(CONFIG, loss="wgan-gp"), part(), 1)
    d.train(5, fakes, inputs)
    assert bool(last_gradient(d.discriminator).isfinite().all())


def test_each_of_several_generators_gets_the_labels_of_its_rows() -> None:
    config = replace(CONFIG, g_nodes=2)  # they begin with equal weights
    g, inputs = GNode(config, (1, 3, 3)), build_d_node(config, part(), 1).draw_inputs(0)
    torch.testing.assert_close(g.generate(inputs), g.generator(*inputs))


def test_data_without_labels_is_refused() -> None:
    data = labelled(part())
    bare = replace(data, labels=None, num_classes=0)
    with pytest.raises(ValueError, match=r"conditional.*no labels.*sub-folder for each class"):
        run_data(CONFIG, bare)
    with pytest.raises(ValueError, match=r"--num-classes: 4, but the data has 3"):
        run_data(replace(CONFIG, num_classes=4), data)
