"""`make freeze`, at a release: keeps what the installed dance stores, and what its manual shows.

tests/released/VERSION gets a small file of each kind, which all later versions must open whole.
tests/released/manual is replaced, because only the programs of the last release must keep running.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "support"))

from processes import run_ranks
from released import (
    archives,
    attached,
    attached_gans,
    fitted,
    generators,
    histories,
    invitations,
    low_rank,
    manual,
    patches,
    policies,
    repeats,
    runs,
    states,
    trainers,
)
from released.training.catalogue import PROGRAMS

import dance
from dance.cli import main

RELEASES = Path(__file__).resolve().parent


@contextmanager
def _enter_empty_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as name, chdir(name):
        yield Path.cwd()


def write_states(folder: Path) -> None:
    run_ranks(states.begin, 2, str(folder))
    run_ranks(trainers.begin, 2, str(folder))
    run_ranks(attached.begin, 2, folder / "attached")
    run_ranks(attached_gans.begin, attached_gans.RANKS, folder / "attached_gans")
    run_ranks(low_rank.begin, low_rank.RANKS, folder / "low_rank")
    histories.write(folder / "histories")
    patches.write(folder / "patches")
    invitations.write(folder / "invitations")


def write_tables(folder: Path) -> None:
    links = ["--mbps", "10", "100", "--deviation", "0"]
    main(["calibrate", "--world", "2", "--numel", "64Ki", *links, "--out", str(folder / "codecs.json")])
    run_ranks(policies.begin, 2, folder)


def write_runs(folder: Path) -> None:
    with _enter_empty_folder():
        runs.write(folder)
    with _enter_empty_folder():
        generators.write(folder / "generators")


def write_training(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as stored:
        for name, program in PROGRAMS.items():
            if program.is_frozen:
                Path(stored, name).mkdir()
                program.begin(Path(stored, name))
        with _enter_empty_folder():
            runs.write_labelled(Path(stored, "folder-resumed"))
        archives.pack(Path(stored), folder / "training.tar.xz")


def write_fit(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch, _enter_empty_folder() as stored:
        fitted.write(Path(scratch))
        archives.pack(stored, folder / "fit.tar.xz")


def freeze() -> None:
    folder = RELEASES / dance.__version__
    if folder.exists():
        sys.exit(f"{folder} is there: what was released stays as it is; raise the version first")
    folder.mkdir()
    try:
        for write in (write_states, write_tables, write_runs, write_training, write_fit):
            write(folder)
    except BaseException:
        shutil.rmtree(folder)
        raise
    repeats.link(RELEASES)
    manual.write(RELEASES.parents[1])
    print(f"{folder}: {sum(path.lstat().st_size for path in folder.rglob('*') if path.is_file()):,} bytes")


if __name__ == "__main__":
    freeze()
