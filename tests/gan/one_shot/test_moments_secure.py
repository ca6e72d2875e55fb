"""Secure sums: masks cancel, a message alone is noise, and totals of rounded numbers keep their epsilon."""

from __future__ import annotations

import math
import re
from typing import Any

import numpy as np
import pytest
import torch
from scipy.special import ndtr
from scipy.stats import kstest
from sessions import session_of

import dance
from dance.errors import DanceError
from dance.gan import RunConfig
from dance.gan.builtin.data.node_data import NodeData
from dance.gan.one_shot.messages import decode
from dance.gan.one_shot.private.budget import noise_for
from dance.gan.one_shot.private.masks import MAX_MAGNITUDE, Masks, sum_masked
from dance.gan.one_shot.private.method import Moments
from dance.gan.one_shot.private.stages import SECURE_STEPS, PrivacyParams
from dance.gan.one_shot.private.terms import apply_implied_settings

pytestmark = pytest.mark.medium

pytest.importorskip("cryptography")
COUNT = 50_000


def agreed(number: int) -> list[Masks]:
    masks = [Masks() for _ in range(number)]
    for each in masks:
        each.agree([other.public_key for other in masks])
    return masks


def test_masks_cancel_and_hide_each_message() -> None:
    numbers = torch.randint(-1000, 1000, (4, COUNT)).float()
    numbers[:, 0] = torch.tensor([MAX_MAGNITUDE, 0.0, -5.0, 5.0])
    numbers[:, 1] = -numbers[:, 0]
    masks = agreed(4)
    hidden = [mask.apply(own, 0) for mask, own in zip(masks, numbers, strict=True)]
    assert torch.equal(sum_masked(hidden), numbers.double().sum(0))
    # Dvoretzky, Kiefer, Wolfowitz: exceeded once in 10^9 runs.
    bound = math.sqrt(math.log(2e9) / (2 * COUNT))
    for message in (*hidden, sum(hidden[1:]) % 2**24, (masks[0].apply(numbers[0], 1) - hidden[0]) % 2**24):
        assert kstest(message.numpy() / 2**24, "uniform").statistic < bound


def test_a_key_that_the_hub_replaces_shows_in_the_fingerprints(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = apply_implied_settings(
        RunConfig(epsilon=1.0, d_nodes=3, secure_sums=True, simulate=True, num_classes=1)
    )
    run = Moments(session_of(config, [NodeData(images=torch.zeros(1, 1, 2, 2))] * 3))
    send, forged = run.post.send, torch.tensor([*Masks().public_key]).float()

    def replacing(source: int, target: int, topic: str, packets: Any) -> None:
        if target == 2:
            packets = {"key": dance.encode(torch.cat([forged, decode(packets)["key"][32:]]), "none")}
        send(source, target, topic, packets)

    for distinct in (1, 2):
        run._agree_on_masks()
        printed = re.findall(r"node \d: key fingerprint ([0-9a-f ]{71});", capsys.readouterr().out)
        assert (len(printed), len(set(printed))) == (4, distinct)
        monkeypatch.setattr(run.post, "send", replacing)


def test_keys_of_other_nodes_are_needed() -> None:
    one, other = Masks(), Masks()
    for keys in ([one.public_key, one.public_key], [other.public_key], [one.public_key, bytes(32)]):
        with pytest.raises(DanceError, match="keys of all nodes"):
            one.agree(keys)


@pytest.mark.parametrize("epsilon", [1.0, 10.0])
@pytest.mark.parametrize("nodes", [3, 4, 9])
def test_a_total_of_rounded_numbers_keeps_its_epsilon(epsilon: float, nodes: int) -> None:
    """By the exact distribution of a total, with the noise that honest nodes add; the others' is known."""
    terms = PrivacyParams((1, 4, 4), 2, epsilon, 1e-5, nodes)
    noise = noise_for(epsilon, 1e-5) * terms.node_noise_fraction
    step = noise_for(epsilon, 1e-5) * terms.unit
    assert step == noise / SECURE_STEPS
    honest = nodes - max(1, nodes // 3)
    reach = math.ceil((12 * noise * math.sqrt(honest) + 2) / step)
    edges = (np.arange(-reach, reach + 2) - 0.5) * step

    def total(own: float) -> np.ndarray:
        """The chances of each total, where one node's sum is `own` and those of the others are 0."""
        found = np.diff(ndtr((edges - own) / noise))
        for _ in range(honest - 1):
            found = np.convolve(found, np.diff(ndtr(edges / noise)), "same")
        return found

    for own in (0.0, 0.3 * step, 0.5 * step):
        one, more = total(own), total(own + 1)
        assert one.sum() == pytest.approx(1, abs=1e-9)
        for first, second in ((one, more), (more, one)):
            assert np.maximum(first - math.exp(epsilon) * second, 0).sum() <= 1e-5
