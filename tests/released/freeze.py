"""`make freeze`, at a release: writes what the installed dance offers and saves, for all later ones to keep.

tests/released/VERSION gets the documented names, arguments and flags, snapshots, pickles and checkpoints of
two ranks, states of `dance.gan.attach` and of "lowrank", the histories of members, short runs, the files that
nodes exchange offline, patches, invitations without their keys, whole programs with their results, and how it
reads folders and runs its commands.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from processes import run_ranks
from released import (
    attached,
    attached_gans,
    behaviour,
    generators,
    histories,
    invitations,
    low_rank,
    patches,
    policies,
    repeats,
    states,
    surface,
    trainers,
)
from released.programs import catalogue, freezing

import dance
from dance.cli import main
from dance.gan import AcganConfig, FlganConfig, RunConfig, run

RUNS = {
    "adaptive": {
        "partition": "classes:5",
        "acgan": AcganConfig(sync_period=2, switch_after=2, switch_above=0.0),
    },
    "data-parallel": {"layout": "data-parallel", "acgan": AcganConfig(sync_period=2)},
    "md-gan": {"algorithm": "md-gan"},
    "fl-gan": {"algorithm": "fl-gan", "flgan": FlganConfig(deltas=True, up_codec="sign", down_codec="int8")},
}


def freeze() -> None:
    folder = Path(__file__).resolve().parent / dance.__version__
    if folder.exists():
        sys.exit(f"{folder} is there: what was released stays as it is; raise the version first")
    folder.mkdir()
    surface.write(folder / "surface.json")
    behaviour.write(folder / behaviour.RECORD)
    run_ranks(states.begin, 2, str(folder))
    run_ranks(trainers.begin, 2, str(folder))
    run_ranks(attached.begin, 2, folder / "attached")
    run_ranks(attached_gans.begin, attached_gans.RANKS, folder / "attached_gans")
    run_ranks(low_rank.begin, low_rank.RANKS, folder / "low_rank")
    histories.write(folder / "histories")
    freezing.write(folder, Path(__file__).resolve().parents[2], catalogue.PROGRAMS)
    patches.write(folder / "patches")
    invitations.write(folder / "invitations")
    links = ["--mbps", "10", "100", "--deviation", "0"]
    main(["calibrate", "--world", "2", "--numel", "64Ki", *links, "--out", str(folder / "codecs.json")])
    run_ranks(policies.begin, 2, folder)
    main(["calibrate", "gan", "--d-nodes", "2", *links, "--to", str(folder / "recipes.json")])
    # Batches of which four make an epoch, so that the rivals exchange models, too.
    small = {"d_nodes": 2, "rounds": 8, "batch_size": 256, "g_widths": (8,), "d_widths": (8,), "latent": 8}
    every = {"evaluate_every": 8, "evaluate_images": 100, "checkpoint_every": 8}
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        for name, settings in RUNS.items():
            run(RunConfig(simulate=True, out=name, **small, **every, **settings))
            shutil.copytree(name, folder / "runs" / name, ignore=shutil.ignore_patterns("*.png", "*.pt2"))
        os.chdir(tempfile.mkdtemp(dir=scratch))
        generators.write(folder / "generators")
        os.chdir(folder)
    repeats.link(folder.parent)
    print(f"{folder}: {sum(path.lstat().st_size for path in folder.rglob('*') if path.is_file()):,} bytes")


if __name__ == "__main__":
    freeze()
