"""The script of docs/own_idea.md runs, and its codec and rule take part."""

import re
from pathlib import Path

import pytest
from processes import run_ranks

[SCRIPT] = re.findall(
    r"```python\n(.*?)```", (Path(__file__).parents[2] / "docs" / "own_idea.md").read_text(), re.DOTALL
)
ENTRANTS = ["md-gan", "fl-gan", "gossip-gan", "ac-gan", "ac-gan with our idea"]
BRIEFLY = {
    "seconds < 11": "seconds == 0",
    "steps:3,0.5": "steps:300,50",
    # On a busy machine an automatic pipeline would gossip less often than once in these twenty steps.
    "dict(codec=": "dict(pipeline=0, codec=",
}


def race(rank, folder, script):
    """Returns the last entrant's codecs, and at rank 0 the curves of each plot by their labels."""
    import os

    import torch.distributed as dist

    os.chdir(folder)
    dist.init_process_group = lambda backend: None  # the group exists
    names = {"__name__": __name__}
    exec(script, names)
    plots = [[(line.get_label(), line.get_ydata()) for line in plot.lines] for plot in names["plots"]]
    return names["gan"].stats()["codecs"], plots


def test_it_has_fewer_than_sixty_lines():
    assert len(SCRIPT.splitlines()) < 60


@pytest.mark.processes
@pytest.mark.parametrize(
    "replacements",
    [
        pytest.param(BRIEFLY, id="briefly"),
        pytest.param({}, id="as printed", marks=pytest.mark.slow),
    ],
)
def test_the_race_runs_and_draws_its_picture(replacements, tmp_path):
    script = SCRIPT
    for old, new in replacements.items():
        assert old in script
        script = script.replace(old, new)
    (hub_codecs, (distances, rates, bits)), (site_codecs, _), _ = run_ranks(race, 3, str(tmp_path), script)
    assert (tmp_path / "idea.png").read_bytes().startswith(b"\x89PNG")
    assert [label for label, _ in distances] == ENTRANTS
    assert all(0 < distance < 16 for _, values in distances for distance in values)  # the cube's diagonal
    assert len(rates) == len(ENTRANTS)
    assert [values[-1] > 31 for _, values in bits] == [True, True, True, False, False]
    assert hub_codecs["image"].startswith("Grid:levels=")
    assert site_codecs["feedback"].startswith("Grid:levels=")
    assert site_codecs["discriminator"] == "eden:bits=3"
