"""The runs of `dance fit` of every release open whole, and so do the files that are made of them."""

from __future__ import annotations

import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from released import archives, contents, fitted, repeats
from released.generators import dance

from dance import data, gan

pytest.importorskip("transformers")
pytestmark = [pytest.mark.released, pytest.mark.processes, pytest.mark.slow]

ROOT = Path(__file__).parents[1] / "released"
ARCHIVES = [path for release in repeats.list_releases(ROOT) for path in release.glob("fit.tar.xz")]

# Python imports this at the start of each process. A rank saves its state before it asks for samples.
PROBE = """
import os, torch
from dance.gan import AttachedGan

register, samples = AttachedGan.register_for_checkpointing, AttachedGan.samples
registered = {}

def note_and_register(gan, **objects):
    registered.update(objects)
    return register(gan, **objects)

def save_and_sample(gan, *args, **options):
    path = os.path.join(os.path.dirname(__file__), f"rank-{gan.rank:04}.pt")
    if not os.path.exists(path):
        objects = {name: each.state_dict() for name, each in registered.items()}
        torch.save(gan.state_dict() | {"objects": objects}, path)
    return samples(gan, *args, **options)

AttachedGan.register_for_checkpointing, AttachedGan.samples = note_and_register, save_and_sample
"""


@pytest.fixture(scope="module")
def networks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("networks")
    fitted.write_networks(folder)
    return folder


@pytest.fixture(autouse=True)
def _work_in_empty_folder(
    networks: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_thread: None
) -> None:
    monkeypatch.setenv("DANCE_PRETRAINED", str(networks))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.parent.name)
def _unpacked(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    archives.unpack(request.param, tmp_path)


def assert_resumes_whole(words: tuple[object, ...], monkeypatch: pytest.MonkeyPatch, *renewed: str) -> None:
    """Runs `dance fit` for two more steps of run/. Paths with a part in ``renewed`` may differ."""
    checkpoint = max(Path("run").glob("checkpoints/*/gan-step-*"))
    stored = {path.stem: contents.read(path) for path in checkpoint.glob("*.safetensors")}
    before = gan.load_generator("run")
    Path("probe").mkdir()
    Path("probe/sitecustomize.py").write_text(PROBE)
    monkeypatch.setenv("PYTHONPATH", os.path.abspath("probe"), prepend=os.pathsep)
    assert dance("fit", *words, "--steps", before.round + 2, "--out", "run") == 0
    loaded = {path.stem: contents.read(path) for path in Path("probe").glob("*.pt")}
    losses = contents.find_losses(contents.list_leaves(stored), contents.list_leaves(loaded))
    renewed += ("/random/",)  # the random generators are set at the first batch
    assert [path for path in losses if not any(part in path for part in renewed)] == []
    after = gan.load_generator("run")
    assert (after.round, after.class_names) == (before.round + 2, before.class_names)
    assert not torch.equal(after.sample(2, seed=0), before.sample(2, seed=0))


def assert_generator_has_its_file(folder: str) -> None:
    stored = contents.list_leaves(contents.read(Path(folder, "generator.safetensors")), "file")
    assert contents.find_losses(stored, contents.list_leaves(gan.load_generator(folder).state_dict())) == []


@pytest.mark.parametrize("version", ["0.11.0", "0.12.0"])
def test_an_early_run_of_one_site_opens_whole_and_goes_on(
    version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archives.unpack(ROOT / version / "training.tar.xz", tmp_path)
    monkeypatch.chdir("folder-fit-resumed")
    for index in range(16):  # the images that it was trained on
        folder = Path("site", ("dark", "light")[index % 2])
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((32, 32), 150 * (index % 2) + index, "uint8")).save(folder / f"{index}.png")
    assert_generator_has_its_file("run")
    flags = ("--image-size", 32, "--labels", "--turn", "--no-evaluate", "--device", "cpu")
    # Version 0.11 had extra steps. After a change of that setting, the pipeline predicts and counts anew.
    renewed = ("/role/velocity/", "/role/generator/steps") if version == "0.11.0" else ()
    assert_resumes_whole(("site", *flags), monkeypatch, *renewed)


def read_sent_parts(site: str) -> list[dict[str, object]]:
    return json.loads(Path(f"run/private/sent-{site}.json").read_text())["parts"]


@pytest.mark.usefixtures("_unpacked")
def test_a_run_goes_on_with_its_teachers_scores_and_records(monkeypatch: pytest.MonkeyPatch) -> None:
    scores = gan.read_scores("run")
    sent = {site: read_sent_parts(site) for site in fitted.CLASSES}
    assert_resumes_whole((*fitted.TABLES, *fitted.FLAGS), monkeypatch)
    assert gan.read_scores("run").keys() == {fitted.STEPS, fitted.STEPS + 2}
    assert gan.read_scores("run")[fitted.STEPS] == scores[fitted.STEPS]
    for site, parts in sent.items():
        *earlier_parts, _ = read_sent_parts(site)
        assert contents.list_leaves(parts).items() <= contents.list_leaves(earlier_parts).items()


@pytest.mark.usefixtures("_unpacked")
def test_generators_and_learned_networks_give_the_same_outputs() -> None:
    """The bound is an eighth of one of 255 levels."""
    for folder in ("run", "run/best", "copy"):
        assert_generator_has_its_file(folder)
    with np.load("outputs.npz") as stored:
        for name, output in fitted.compute_outputs().items():
            np.testing.assert_allclose(output, stored[name], rtol=0, atol=1e-3, err_msg=name)
        pickled = pickle.loads(Path("generator.pickle").read_bytes())
        np.testing.assert_allclose(fitted.draw(pickled), stored["run"], rtol=0, atol=1e-3)
    with pytest.raises(ValueError, match="south"):
        gan.load_generator("copy", site="south")


@pytest.mark.usefixtures("_unpacked")
@pytest.mark.parametrize("site", fitted.CLASSES)
def test_a_table_gives_its_rows(site: str) -> None:
    rows = fitted.read_table(f"{site}.csv")
    index = data.index_folder(f"{site}.csv", labels=True)
    masks = {os.path.relpath(image): os.path.relpath(mask) for image, mask in index.masks.items()}
    assert masks == {row["path"]: row["masks"] for row in rows}
    patients = {os.path.relpath(image): name for image, name in index.patients.items()}
    assert patients == {row["path"]: row["patient"].lstrip("'") for row in rows}
    assert set(index.class_names) == set(fitted.CLASSES[site])
    assert set(index.mask_names.values()) == set(fitted.MASK_NAMES[site].values())


@pytest.mark.usefixtures("_unpacked")
@pytest.mark.parametrize(("folder", "sites"), [("run", ["north", "south"]), ("copy", ["north"])])
def test_a_generator_draws_its_masks_and_teaches(folder: str, sites: list[str]) -> None:
    assert dance("sample", folder, "-n", 4, "--out", "pairs") == 0
    labels = json.loads(Path("pairs/dataset.json").read_text())["labels"]
    assert labels.keys() >= {name for site in sites for name in fitted.MASK_NAMES[site].values()}
    assert len([*Path("pairs/labelsTr").iterdir()]) == 4
    gan.learn(folder, "north.csv", out="new.pt2", steps=1, compare=False)


@pytest.mark.usefixtures("_unpacked")
def test_learned_networks_predict() -> None:
    for name, flags in (("classifier", ["--no-masks"]), ("segmenter", [])):
        stored = Path(f"{name}.pt2").read_bytes()
        assert (
            dance("learn", "run", "north.csv", "--out", f"{name}.pt2", "--predict", "drawn/imagesTr", *flags)
            == 0
        )
        assert Path(f"{name}.pt2").read_bytes() == stored


@pytest.mark.usefixtures("_unpacked")
def test_a_set_knows_the_verdict_that_was_applied_and_takes_the_other() -> None:
    named = [Path("drawn", name) for name in json.loads(Path("verdicts/south.json").read_text())["remove"]]
    assert named
    assert all(path.exists() for path in named)
    assert dance("clear", "drawn", "verdicts/south.json") == 0
    assert not any(path.exists() for path in named)
    assert gan.clear("drawn", ["verdicts/north.json"]) == []
