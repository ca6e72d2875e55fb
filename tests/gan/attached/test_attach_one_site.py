"""With one site and no compression `attach` changes no bit of a script, or refuses what it cannot do."""

from __future__ import annotations

import io
import subprocess
import sys
import traceback
import warnings
from copy import deepcopy
from functools import partial

import own_gans
import pytest
import torch
from own_gans import BATCH, SCRIPTS, Plain, adams, descend, loader_of, mlp, nested_volumes, seeded
from processes import run_once
from torch import nn

from dance.errors import PACKAGES
from dance.gan import attach

pytestmark = pytest.mark.processes
LAYOUTS = ("model-parallel", "data-parallel")


class Styled(nn.Module):
    def __init__(self):
        super().__init__()
        self.mapping, self.synthesis = nn.Linear(4, 3), nn.Linear(3, 6)

    def forward(self, noise, extra=None):
        return self.synthesis(style := self.mapping(noise)), style


def path_length(g, noise, *_):
    image, style = g(noise)
    return torch.autograd.grad(image.sum(), style, create_graph=True)[0].square().sum()


def second_generator(g, noise, other, optimizer):
    descend(optimizer, other(noise).sum())


MISUSES = {
    "a penalty through the generator": path_length,
    "a penalty by the noise": lambda g, z, *_: torch.autograd.grad(g(z.requires_grad_())[0].sum(), z),
    "VQGAN's adaptive weight": lambda g, z, *_: torch.autograd.grad(g(z)[0].sum(), g.synthesis.weight),
    "an encoder before it": lambda g, z, other, _: g(other(z))[0].sum().backward(),
    "weight decay by hand": lambda g, *_: sum(each.square().sum() for each in g.parameters()),
    "a moving average": lambda g, *_: [
        torch.zeros(each.shape).lerp_(each.data, 0.1) for each in g.parameters()
    ],
    "saving": lambda g, *_: torch.save(g.mapping.bias, io.BytesIO()),
    "its state": lambda g, *_: g.state_dict(),
    "copying": lambda g, *_: deepcopy(g),
    "clipping weights": lambda g, *_: g.mapping.weight.data.clamp_(-1, 1),
    "a part of it": lambda g, z, *_: g.mapping(z),
    "an object as input": lambda g, z, *_: g(z, object()),
    "a tensor as attribute": lambda g, z, *_: (setattr(g, "gain", torch.ones(1)), g(z)),
    "a new activation": lambda g, z, *_: (g.add_module("last", nn.Tanh()), g(z)),
    "a second generator": second_generator,
}


def misused(misuse, layout):
    g, d, other = Styled(), mlp(6, 1), nn.Linear(4, 4)
    g_adam, d_adam, third = adams(g, d, other)
    listed = layout == "data-parallel"  # as the messages advise
    gan = attach([g, other][: 1 + listed], d, [g_adam, third][: 1 + listed], d_adam, layout=layout)
    try:
        for _ in gan.batches(None if gan.is_main else loader_of(6)):
            misuse(g, torch.randn(BATCH, 4), other, third)
    except RuntimeError as error:
        return str(error)
    finally:
        gan.close()
    return None


def attached_twice():
    networks = [(mlp(4, 6), mlp(6, 1)) for _ in range(2)]
    optimizers = [adams(*pair) for pair in networks]
    first, second = (attach(*pair, *each) for pair, each in zip(networks, optimizers, strict=True))
    message = None
    other = networks[1][0]
    for _ in first.batches(None if first.is_main else [0]):
        with pytest.raises(ValueError, match="outside of a loop") as raised:
            descend(optimizers[1][0], other(torch.randn(BATCH, 4)).sum())
        message = str(raised.value)
    second.close()
    first.close()
    return message


def at_ranks(rank, _):
    found = {"twice": attached_twice()}
    for layout in LAYOUTS:
        for script in SCRIPTS:
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                try:
                    networks = seeded(
                        script,
                        partial(attach, layout=layout, codec="none", share_data=script is nested_volumes),
                    )
                except Exception:
                    raise AssertionError(f"{layout} {script.__name__}: {traceback.format_exc()}") from None
            kept = networks[::2] if rank == 0 else networks[1:2]
            found[layout, script.__name__] = [each.state_dict() for each in kept]
        for name, misuse in MISUSES.items():
            found[layout, name] = misused(misuse, layout)
    return found


@pytest.mark.usefixtures("one_thread")
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda each: each.__name__)
def test_weights_and_buffers_equal_those_of_the_plain_script(script, layout):
    (generator, *average), (discriminator,) = (
        each[layout, script.__name__] for each in run_once(at_ranks, 2)
    )
    found = [generator, discriminator, *(average if layout == "model-parallel" else ())]
    for ours, plain in zip(found, seeded(script, Plain), strict=False):
        torch.testing.assert_close(ours, plain.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("name", MISUSES)
def test_what_needs_a_local_generator_is_refused_and_works_in_the_other_layout(name):
    _, site = run_once(at_ranks, 2)
    assert 'layout="data-parallel"' in site["model-parallel", name]
    assert site["data-parallel", name] is None


def test_the_generator_of_a_second_attach_does_not_train_in_the_loop_of_the_first():
    assert "gan.batches" in run_once(at_ranks, 2)[1]["twice"]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_script_that_is_started_alone_trains_as_before(layout):
    def alone(*given):
        gan = attach(*given, layout=layout)
        gan.main_passes_loader = True
        return gan

    for ours, plain in zip(seeded(own_gans.dcgan, alone), seeded(own_gans.dcgan, Plain), strict=True):
        torch.testing.assert_close(ours.state_dict(), plain.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda g, d, a, b: ((g, d, b, a), {}), "order"),
        (lambda g, d, a, b: ((g, a, d, b), {}), "order"),
        (lambda g, d, a, b: (([g, d], d, a, b), {}), "data-parallel"),
        (lambda g, d, a, b: ((g, d, *adams(nn.Sequential(g, mlp(2, 2))), b), {}), "data-parallel"),
        (lambda g, d, a, b: ((g, nn.Sequential(g, d), a, b), {}), "data-parallel"),
        (lambda g, d, a, b: ((g, nn.Sequential(d, nn.LazyLinear(1)), a, b), {}), "call it once"),
        (lambda g, d, a, b: ((g, nn.Sequential(d, nn.SyncBatchNorm(1)), a, b), {}), "keep BatchNorm"),
        (lambda *given: (given, {"layout": "model"}), "'model'"),
        (lambda *given: (given, {"codec": "int9"}), "int9"),
        (lambda *given: (given, {"codec": {"samples": "int8"}}), "'samples'"),
        (lambda *given: (given, {"every": 0}), "every"),
        (lambda *given: (given, {"method": "acgan"}), "'acgan'"),
        (lambda *given: (given, {"method": "ac-gan", "layout": "data-parallel"}), "leave out the layout"),
        (lambda *given: (given, {"method": "ac-gan", "extra_steps": 2}), "leave out extra_steps"),
        (
            lambda *given: (given, {"method": "synchronous", "layout": "model-parallel"}),
            "leave out the layout",
        ),
        (lambda *given: (given, {"method": "synchronous", "every": 5}), "leave out every"),
        (lambda *given: (given, {"method": "synchronous", "noise_only": True}), "leave out noise_only"),
        (lambda *given: (given, {"method": "synchronous", "codec": {"model": "int8"}}), "one codec"),
        (
            lambda g, d, a, b: ((g, nn.Sequential(d, nn.SyncBatchNorm(1)), a, b), {"method": "synchronous"}),
            'batch_norm="exact"',
        ),
        (lambda *given: (given, {"batch_norm": "exact"}), 'method="synchronous"'),
        (lambda *given: (given, {"batch_norm": False}), "got False"),
        (lambda *given: (given, {"without": ["moments", "rates"]}), "'rates'"),
        (lambda *given: (given, {"min_sites": 0}), "min_nodes"),
        (lambda *given: (given, {"min_nodes": 2, "min_sites": 3}), "one setting; leave out min_sites"),
        (lambda *given: (given, {"weight": "size"}), "'size'"),
    ],
)
def test_wrong_arguments_are_named(change, named):
    g, d = mlp(2, 2), mlp(2, 1)
    arguments, options = change(g, d, *adams(g, d))
    with pytest.raises(ValueError, match=named):
        attach(*arguments, **options)


def test_it_needs_only_torch_and_nothing_of_the_runner():
    others = [name for name, (_, extra) in PACKAGES.items() if extra not in ("", "torch")]
    others = [name for name in others if name not in ("jinja2", "filelock", "fsspec")]  # torch needs these
    code = f"import sys; sys.modules.update(dict.fromkeys({others})); import dance; dance.gan.attach"
    code += "; print(*{name.split('.')[2] for name in sys.modules if name.startswith('dance.gan.')})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd="/")
    assert {*done.stdout.split()} == {"attached", "common", "noise", "scores"}


def test_a_process_alone_needs_a_loader_and_says_whether_it_had_batches():
    g, d = mlp(4, 2), mlp(2, 1)
    gan = attach(g, d, *adams(g, d))
    with pytest.raises(ValueError, match="runs alone"):
        next(gan.batches(None))
    for loader in ([1, 2], []):
        assert [*gan.batches(loader)] == loader
        assert gan.has_data == bool(loader)
    gan.close()
