"""Each call of a layer finds its own offsets, however the scripts of the sites are written or edited.

Every site has fixed batches, so a call is right if it returns the site's rows of plain BatchNorm on the
joined batch.
"""

from __future__ import annotations

import json
import textwrap
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812

from dance.batch_norm import AllSitesNorm

pytestmark = pytest.mark.filterwarnings("error:dance")
SITES = 2
RANDOM = torch.Generator().manual_seed(0)
MEANS = {"real": (-2, 2), "fake": (1, -1), "other": (5, -4)}
BATCHES = {
    kind: [torch.randn(8, 3, generator=RANDOM) + mean for mean in means] for kind, means in MEANS.items()
}

PLAIN = """
train("real")
train("fake")
"""
EDITED = """
# The discriminator's step.
def update(name):
    return train(name)  # a helper
kinds = ["real", "fake"]
losses = [update(kinds[0]),
          update(kinds[1])]
"""
LOOP = """
for kind in ("real", "fake"):
    train(kind)
    optimizer.step()
"""
LAZY = """
if step % 4 == 0:
    train("other")
train("real")
train("fake")
"""
SKIPPING = """
if step % 9 != 5 + site:
    train("real")
train("fake")
"""
SAMPLING = """
if site == 0:
    layer(torch.randn(4, 3))
    with torch.no_grad():
        layer(torch.randn(4, 3))
train("real")
train("fake")
"""
ACCUMULATING = """
for _ in range(1 + site):
    train("real", is_judged=_ == 0)
train("fake")
"""
# DDP ends a step with every backward pass.
TWO_STEPS = """
train("real")
end_step()
train("fake")
"""
TWO_STEPS_IN_A_LOOP = """
for kind in ("real", "fake"):
    train(kind)
    if kind == "real":
        end_step()
"""


def attach(layer: nn.Module) -> AllSitesNorm:
    return AllSitesNorm([layer])


class Site:
    """Runs a script's text in every step, and notes the largest error of its outputs and gradients."""

    def __init__(self, index: int, text: str) -> None:
        self.index = index
        self.layer = nn.BatchNorm1d(3)
        self.error = 0.0
        self.step = 0
        self.norm: AllSitesNorm = self._call(attach, self.layer)
        self.edit(text)

    @staticmethod
    def _call(function: Callable[..., Any], *args: object) -> Any:
        return function(*args)

    def edit(self, text: str) -> None:
        names = {
            "torch": torch,
            "site": self.index,
            "layer": self.layer,
            "train": self.train,
            "end_step": self.norm.end_step,
            "optimizer": torch.optim.SGD(self.layer.parameters(), 0.0),
        }
        exec("def script(step):" + textwrap.indent(text, "    "), names)
        self._script = names["script"]

    def train(self, kind: str, *, is_judged: bool = True) -> None:
        joined = torch.cat(BATCHES[kind]).requires_grad_()
        expected = F.batch_norm(joined, None, None, training=True).chunk(SITES)[self.index]
        output = self.layer(BATCHES[kind][self.index])
        output.sin().sum().backward()
        if is_judged:
            self.error = max(self.error, float((output - expected).detach().abs().max()))

    def run_step(self) -> None:
        self._call(self._script, self.step)
        self.norm.end_step()
        self.step += 1


def make_sites(*texts: str) -> list[Site]:
    return [Site(index, text) for index, text in enumerate(texts)]


def run(sites: Sequence[Site], steps: int) -> float:
    """Returns the largest error in so many steps, each with a round."""
    for site in sites:
        site.error = 0.0
    for _ in range(steps):
        for site in sites:
            site.run_step()
        mean = sum(site.norm.summarize() for site in sites) / len(sites)
        for site in sites:
            site.norm.update(mean)
    return max(site.error for site in sites)


def copy_as_json(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: copy_as_json(each) for key, each in value.items()}
    if isinstance(value, list):
        return [copy_as_json(each) for each in value]
    return value.clone() if isinstance(value, Tensor) else json.loads(json.dumps(value))


def resume(sites: Sequence[Site], *texts: str) -> list[Site]:
    resumed = make_sites(*texts)
    for old, new in zip(sites, resumed, strict=True):
        new.norm.load_state_dict(copy_as_json(old.norm.state_dict()))
        new.step = old.step
    return resumed


SCRIPTS = {
    "another text": (PLAIN, EDITED),
    "one line with steps of the optimizer": (LOOP, LOOP),
    "a lazy call comes first": (LAZY, LAZY),
    "each site skips a call now and then": (SKIPPING, SKIPPING),
    "one site draws samples": (SAMPLING, SAMPLING),
    "one site accumulates": (ACCUMULATING, ACCUMULATING),
    "a step for each call": (TWO_STEPS, TWO_STEPS),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_calls_stay_apart_also_after_a_resume(name: str) -> None:
    """Without offsets, or with those of another call, the error is above 0.5."""
    sites = make_sites(*SCRIPTS[name])
    assert run(sites, 1) > 0.5
    run(sites, 47)
    assert run(sites, 12) < 0.02
    assert run(resume(sites, *SCRIPTS[name]), 12) < 0.02


def test_an_edit_before_a_resume_or_in_a_notebook_costs_no_step() -> None:
    sites = make_sites(PLAIN, PLAIN)
    run(sites, 3)
    sites = resume(sites, EDITED, PLAIN)
    assert run(sites, 3) < 1e-4
    sites[0].edit(PLAIN)
    sites[1].edit(EDITED)
    assert run(sites, 3) < 1e-4


def test_a_newcomer_that_has_missed_the_first_lazy_call_counts_alike() -> None:
    sites = make_sites(LAZY, LAZY)
    run(sites, 9)
    newcomer = Site(1, LAZY)
    newcomer.norm.load_shared_state(sites[0].norm.shared_state())
    newcomer.step = 9
    sites[1] = newcomer
    run(sites, 50)
    assert run(sites, 4) < 0.02


def test_batches_that_alternate_at_one_call_are_separated() -> None:
    sites = make_sites(TWO_STEPS_IN_A_LOOP, TWO_STEPS_IN_A_LOOP)
    with pytest.warns(UserWarning, match="two kinds of batches in turn"):
        run(sites, 12)
    assert run(sites, 2) < 1e-4
    assert run(resume(sites, TWO_STEPS_IN_A_LOOP, TWO_STEPS_IN_A_LOOP), 2) < 1e-4


def test_sites_with_other_calls_are_warned_and_use_their_own_batches() -> None:
    sites = make_sites(PLAIN, '\ntrain("other")' + PLAIN)
    with pytest.warns(UserWarning, match="by 3 calls in a step and others by fewer"):
        run(sites, 35)
    batch = BATCHES["real"][0]
    torch.testing.assert_close(sites[0].layer(batch), F.batch_norm(batch, None, None, training=True))


def test_a_further_call_at_one_site_leaves_the_others_their_offsets() -> None:
    text = '\nif site == 1: train("other", is_judged=False)' + PLAIN
    sites = make_sites(text, text)
    with pytest.warns(UserWarning, match="by the text of their lines"):
        run(sites, 32)  # the second round shows the counts, which may then differ for 30 steps
    assert run(sites, 3) < 1e-4
    sites = resume(sites, text, text)
    assert run(sites, 3) < 1e-4

    sites = resume(sites, PLAIN, EDITED)  # with equal counts, the text no longer matters
    run(sites, 70)
    assert run(sites, 3) < 0.02


def rename_as_in_0_7(state: Any, lines: Sequence[tuple[bytes, int]]) -> Any:
    """Returns the state of two calls as version 0.7.0 wrote it, given the line and the repeat of each."""
    names = {1: 1}
    moments = [name for _, name in state["keys"] if name % 2]
    for name, (line, repeat) in zip(moments, lines, strict=True):
        names[name] = zlib.crc32(bytes([repeat]), zlib.crc32(line)) | 1
        names[zlib.crc32(b"backward 0", name) & ~1] = zlib.crc32(b"backward 0", names[name]) & ~1
    for owner in (state, state["layout"]):
        owner["keys"] = [[layer, names[name]] for layer, name in owner["keys"]]
    del state["layers"]
    return state


@pytest.mark.parametrize(
    ("text", "lines"), [(PLAIN, [(b"real", 0), (b"fake", 0)]), (LOOP, [(b"both", 0), (b"both", 1)])]
)
def test_offsets_of_version_0_7_go_to_the_calls_in_their_order(text: str, lines: Any) -> None:
    sites = make_sites(text, text)
    run(sites, 4)
    resumed = make_sites(text, text)
    for old, new in zip(sites, resumed, strict=True):
        new.norm.load_state_dict(rename_as_in_0_7(old.norm.state_dict(), lines))
    resumed = resume(resumed, text, text)  # it may save before its first step
    assert run(resumed, 5) < 1e-4
    assert resumed[0].norm.numel == sites[0].norm.numel
