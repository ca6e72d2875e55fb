"""`--centring` takes a share of the batch's mean out of the feedback."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tiny_gan import BASE, d_node_of, noise_images

from dance.gan.builtin.config.settings import AcganConfig
from dance.gan.builtin.config.validation import validate


def test_the_mean_shrinks_and_the_differences_stay():
    reals, fakes = noise_images([20, 5])
    plain, centred = (
        d_node_of(replace(BASE, centring=share), reals).compute_feedback(fakes, ()) for share in (0.0, 0.75)
    )
    atol = 4 * torch.finfo().eps * float(plain.abs().max())
    torch.testing.assert_close(centred.mean(0), plain.mean(0) / 4, rtol=0, atol=atol)
    torch.testing.assert_close(centred.diff(dim=0), plain.diff(dim=0), rtol=0, atol=atol)


@pytest.mark.parametrize(
    "changes",
    [
        {"centring": 1.0},
        {"model": "painter", "latent": 64},
        {"algorithm": "experts"},
        {"algorithm": "gaussians"},
        {"acgan": AcganConfig(feedback_weights="f2u")},
    ],
)
def test_it_is_refused_where_it_cannot_work(changes):
    with pytest.raises(ValueError, match="centring"):
        validate(replace(BASE, **{"centring": 0.5, **changes}))
