"""What tests of generators share."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from dance.gan.one_shot.private import noise


@pytest.fixture(autouse=True)
def the_same_noise_in_every_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Private runs draw noise that nobody can repeat; a test must not end differently by its chance."""
    monkeypatch.setattr(noise, "os", SimpleNamespace(urandom=np.random.default_rng(0).bytes))


@pytest.fixture(scope="module")
def networks(tmp_path_factory):
    """Random networks in place of the pretrained ones."""
    import tiny_dino
    import tiny_resnet

    folder = tmp_path_factory.mktemp("networks")
    tiny_resnet.write(folder, width=64)
    tiny_dino.write(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANCE_PRETRAINED", str(folder))
        patch.setenv("HF_HUB_OFFLINE", "1")
        yield folder
