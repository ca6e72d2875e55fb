"""A method of `gan.attach` is one file and one line in the registry."""

import ast
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from own_gans import adams, descend, mlp
from processes import run_ranks

from dance.gan import attach
from dance.gan.attached import methods
from dance.gan.attached.ac_gan.sharing.base import Sharing
from dance.gan.attached.base.rules import resolve_unshared
from dance.gan.attached.methods.ac_gan import AcGan


class CopyFirstSite(Sharing):
    def meets_in(self, step, tuning):
        return True

    def exchange(self, tuning):
        for parameter in self._models.trained_parameters():
            dist.broadcast(parameter.data, src=0)


class Toy(AcGan):
    name = "toy"

    def resolve(self, choice, history):
        return replace(resolve_unshared(choice, history), summary="all copy the first discriminator")

    def choose_sharing(self, options):
        return CopyFirstSite


def train_toy(rank):
    methods.METHODS.append(Toy)
    torch.manual_seed(rank)
    g, d = mlp(4, 8, 3), mlp(3, 8, 1)
    g_adam, d_adam = adams(g, d)
    with pytest.raises(ValueError, match='method="toy" waits for all sites'):
        attach(g, d, g_adam, d_adam, method="toy", extra_steps=1)
    gan = attach(g, d, g_adam, d_adam, method="toy", main_has_data=True)
    for real in gan.batches(torch.randn(3, 5, 3)):
        fake = g(torch.randn(5, 4))
        descend(d_adam, (d(fake.detach()) - d(real)).mean())
        descend(g_adam, -d(fake).mean())
    gan.close()
    return gan.stats()["method"]["name"], [parameter.tolist() for parameter in d.parameters()]


@pytest.mark.processes
def test_a_method_from_one_file_trains():
    first, second = run_ranks(train_toy, 2)
    assert first[0] == "toy"
    assert first == second


def test_only_the_methods_compare_their_names():
    names = {spec.name for spec in methods.METHODS}
    folder = Path(methods.__file__).parent
    comparisons = []
    for path in set(folder.parent.rglob("*.py")) - set(folder.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Compare):
                text = ast.unparse(node)
                found = names & {each.value for each in ast.walk(node) if isinstance(each, ast.Constant)}
                if found - {"auto"} or (found and ("name" in text or "method" in text)):  # codecs have "auto"
                    comparisons.append(f"{path.name}: {text}")
    assert comparisons == []
