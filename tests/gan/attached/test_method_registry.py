"""A method of `gan.attach` is one row of a table."""

import ast
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from own_gans import adams, descend, mlp
from processes import run_ranks

from dance.gan import attach
from dance.gan.attached import methods
from dance.gan.attached.ac_gan.sharing.base import Sharing


class CopyFirstSite(Sharing):
    def meets_in(self, step, tuning):
        return True

    def exchange(self, tuning):
        for parameter in self._models.trained_parameters():
            dist.broadcast(parameter.data, src=0)


TOY = methods.MethodSpec(
    "toy",
    "model-parallel",
    lambda options, method, has_offsets: replace(method, summary="all copy the first discriminator"),
    partial(methods._prepare_node, CopyFirstSite),
    arguments=(),
)


def train_toy(rank):
    methods.METHODS.append(TOY)
    torch.manual_seed(rank)
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    g_adam, d_adam = adams(g, d)
    with pytest.raises(ValueError, match=r'extra_steps=1 needs .*method="toy"'):
        attach(g, d, g_adam, d_adam, method="toy", extra_steps=1)
    gan = attach(g, d, g_adam, d_adam, method="toy", main_has_data=True)
    for real in gan.batches(torch.randn(3, 5, 3)):
        fake = g(torch.randn(5, 4))
        descend(d_adam, (d(fake.detach()) - d(real)).mean())
        descend(g_adam, -d(fake).mean())
    gan.close()
    return gan.stats()["method"]["name"], [parameter.tolist() for parameter in d.parameters()]


@pytest.mark.processes
def test_a_method_from_one_row_trains():
    first, second = run_ranks(train_toy, 2)
    assert first[0] == "toy"
    assert first == second


def test_only_the_methods_compare_their_names():
    names = {spec.name for spec in methods.METHODS}
    folder = Path(methods.__file__).parent
    comparisons = []
    for path in set(folder.rglob("*.py")) - {Path(methods.__file__)}:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare):
                text = ast.unparse(node)
                found = names & {each.value for each in ast.walk(node) if isinstance(each, ast.Constant)}
                if found - {"auto"} or (found and ("name" in text or "method" in text)):  # codecs have "auto"
                    comparisons.append(f"{path.name}: {text}")
    assert comparisons == []
