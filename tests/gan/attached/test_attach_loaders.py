"""Epochs follow the batches of a loader whose length is wrong."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch
from own_gans import adams, descend, mlp
from processes import run_ranks

from dance.gan import attach


@dataclass
class Loader:
    length: int
    num_batches: int

    def __len__(self):
        return self.length

    def __iter__(self):
        return iter(range(self.num_batches))


def read_epochs(loaders, **options):
    """Returns the batches of an epoch of each loader, and the length of one more epoch."""
    g = mlp(1, 1)
    d = mlp(1, 1)
    g_adam, d_adam = adams(g, d)
    gan = attach(g, d, g_adam, d_adam, main_has_data=True, **options)
    epochs = []
    for loader in loaders:
        epochs.append([])
        for batch in gan.batches(loader):
            descend(g_adam, g(torch.zeros(1, 1)).sum())
            epochs[-1].append(batch)
    length = len(gan.batches(loader))
    gan.close()
    return epochs, length


@pytest.mark.parametrize(("length", "counts"), [(64, [4, 4]), (3, [4, 4]), (64, [4, 50, 2]), (4, [4, 3, 4])])
def test_one_process_reads_what_the_plain_script_does(length, counts):
    loaders = [Loader(length, count) for count in counts]
    with pytest.warns(UserWarning, match=f"is {length}, but"):
        assert read_epochs(loaders) == ([list(loader) for loader in loaders], counts[-1])


def test_an_endless_loader_is_cut_at_its_length():
    with pytest.warns(UserWarning, match="endless"):
        assert read_epochs([Loader(2, 10**12)] * 2) == ([[0, 1]] * 2, 2)


class Stream:
    """Every pass continues the last one."""

    def __init__(self, wrap):
        self.batches = iter(range(20))
        self.wrap = wrap

    def __len__(self):
        return 2

    def __iter__(self):
        return self.wrap(self.batches)


@pytest.mark.parametrize("wrap", [iter, lambda batches: (batch for batch in batches)])
def test_a_stream_with_a_length_loses_no_batch(wrap):
    assert read_epochs([Stream(wrap)] * 2) == ([[0, 1], [2, 3]], 2)


def test_a_resumed_epoch_has_only_the_remaining_batches(tmp_path):
    def train(last_step):
        g = mlp(1, 1)
        d = mlp(1, 1)
        g_adam, d_adam = adams(g, d)
        gan = attach(g, d, g_adam, d_adam, checkpoints=tmp_path)
        for _ in range(gan.epoch, 2):
            for _ in gan.batches(Loader(64, 4)):
                if gan.step == last_step:
                    break
                g_adam.step()
        gan.close()
        return gan.step

    with pytest.warns(UserWarning, match="is 64, but"):
        train(6)
    assert train(None) == 8


def read_unequal_loaders(rank):
    count = 3 + rank
    for layout in ("model-parallel", "data-parallel"):
        for length in (16 * count, count - 1):
            with pytest.warns(UserWarning, match=f"yielded {count} batches"):
                (first, second), epoch_length = read_epochs(
                    [Loader(length, count)] * 2, layout=layout, every=2
                )
            assert first[:count] == list(range(count))
            assert len(first) <= (5 if layout == "model-parallel" else 6)  # that layout ends with a round
            assert len(second) == epoch_length == 5


@pytest.mark.processes
@pytest.mark.slow
def test_sites_follow_the_loader_with_the_most_batches():
    run_ranks(read_unequal_loaders, 3)
