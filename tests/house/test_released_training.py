"""The runs in the archives of every release open whole, and their training continues."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import pytest
import torch
from released import archives, contents, repeats, runs
from released.generators import dance
from released.training.catalogue import PROGRAMS, RENEWED
from released.training.trainers import AGAIN

from dance.gan import load_generator

pytestmark = [pytest.mark.released, pytest.mark.processes]

RELEASES = repeats.list_releases(Path(__file__).parents[1] / "released")


def hash_folder(folder: Path) -> bytes:
    digest = hashlib.sha256()
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        digest.update(bytes(path.relative_to(folder)) + path.read_bytes())
    return digest.digest()


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has the content of each training.tar.xz in the folder of its version."""
    folder = tmp_path_factory.mktemp("releases")
    for release in RELEASES:
        if (release / "training.tar.xz").exists():
            archives.unpack(release / "training.tar.xz", folder / release.name)
    return folder


def list_folders(unpacked: Path, name: str) -> list[Path]:
    """Returns what the releases have stored under this name, without repeats. Only one test may ask."""
    return list({hash_folder(folder): folder for folder in sorted(unpacked.glob(f"*/{name}"))}.values())


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_run_opens_whole_and_goes_on(name: str, unpacked: Path, tmp_path: Path) -> None:
    program = PROGRAMS[name]
    folders = list_folders(unpacked, name)
    if not folders:  # a program for the next release
        program.begin(tmp_path)
        folders = [tmp_path]
    losses = []
    for folder in folders:
        stored = [program.read(folder, rank) for rank in range(program.ranks)]
        for rank, outcome in enumerate(program.resume(folder)):
            assert program.step in (outcome.first_step, None), folder
            assert 0 < outcome.first_step < outcome.last_step, folder
            loaded = outcome.loaded or program.read(folder / AGAIN, rank)
            paths = contents.find_losses(stored[rank], loaded)
            losses += [f"{folder.parent.name}/{name}/{rank}/{path}" for path in paths]
    losses = [path for path in losses if not re.search("|".join(RENEWED), path)]
    assert not losses, " ".join(losses)


@pytest.mark.slow
@pytest.mark.usefixtures("one_thread")
def test_a_run_with_labels_from_a_table_goes_on(unpacked: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folders = list_folders(unpacked, "folder-resumed")
    assert folders
    for folder in folders:
        monkeypatch.chdir(folder)
        assert dance("train", "--resume", "run", "--rounds", 4, "--evaluate-images", 100) == 0, folder
        generator = load_generator("run")
        assert (generator.round, list(generator.class_names)) == (4, runs.LABELS), folder


def test_every_stored_run_has_a_test(unpacked: Path) -> None:
    names = {folder.name for folder in unpacked.glob("*/*")}
    assert names - PROGRAMS.keys() == {"folder-resumed", "folder-fit-resumed"}


@pytest.mark.parametrize(
    ("loaded", "losses"),
    [
        ({"mean": torch.ones(2), "variance": torch.full((2,), 2.0), "step": 3}, []),
        ({"moved": [torch.ones(1, 2), torch.full((2,), 2.0)]}, []),
        ({"mean": torch.full((2,), 2.0), "variance": torch.ones(2), "step": 3}, ["mean", "variance"]),
        ({"mean": torch.ones(2), "step": 0}, ["variance", "step"]),
    ],
)
def test_a_swapped_dropped_or_reset_value_is_a_loss(loaded: dict, losses: list[str]) -> None:
    stored = {"mean": torch.ones(2), "variance": torch.full((2,), 2.0), "step": 3}
    assert contents.find_losses(stored, contents.list_leaves(loaded)) == losses
