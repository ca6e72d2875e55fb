"""`dance.gan.fit` on Datasets, arrays and tables, and masks whose values differ by site."""

import json
import tempfile
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scan_files import make_texture, read_images, write_picture
from torch.utils.data import DataLoader, TensorDataset

from dance.cli import main
from dance.data import index_folder
from dance.gan import FitConfig, check, fit, learn, load_generator, read_scores
from dance.gan.fitting.sources import open_sources
from dance.gan.styled.students import Examples, Symmetry, score_predictions, train_student

IMAGES = np.stack([make_texture(number) for number in range(60)])
LABELS = np.arange(60) % 2
MASKS = 2 * (IMAGES > 127).astype(np.int64)


class Named(list):
    classes = ("ill", "well")


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("source", "classes", "has_masks"),
    [
        (IMAGES, [], False),
        ((IMAGES, LABELS, MASKS), ["0", "1"], True),
        (TensorDataset(torch.tensor(IMAGES)[:, None] / 127.5 - 1, torch.tensor(MASKS)[:, None]), [], True),
        (Named(zip(map(Image.fromarray, IMAGES), torch.tensor(LABELS), strict=True)), ["ill", "well"], False),
        (
            [{"image": x / 255, "label": "007", "mask": y} for x, y in zip(IMAGES, MASKS, strict=True)],
            ["007"],
            True,
        ),
        (257 * IMAGES.astype(np.uint16), [], False),
    ],
)
def test_each_kind_of_source_gives_its_pixels_and_leaves_no_file(source, classes, has_masks):
    with open_sources({"Clinic A": source}, FitConfig(folders=())) as config:
        index = index_folder(config.folders[0], labels=bool(classes))
        np.testing.assert_allclose(read_images(index)[:, 0], IMAGES / 255, atol=1e-6)
    assert (config.site_names, index.class_names) == (("Clinic A",), classes)
    assert index.mask_classes == ({2: 2} if has_masks else {})
    assert not Path(config.folders[0]).parent.exists()


@pytest.mark.parametrize(
    ("sources", "settings", "words"),
    [
        ({"a": DataLoader(IMAGES)}, {}, r"a: expected a folder, .*DataLoader; pass its \.dataset"),
        ({"a": (IMAGES, LABELS[:3])}, {}, r"lengths \[60, 3\]"),
        ({"a": (IMAGES, MASKS / 4)}, {}, "a, item 0: its mask has"),
        ({"a": (IMAGES, np.ones((60, 2)))}, {"labels": True}, "a, item 0: .*expected one class"),
        ({"a": IMAGES / 30 - 2}, {}, "black and white are ambiguous"),
        ({"a": []}, {}, "a: it has no images"),
        ({3: IMAGES}, {}, "a different name for each"),
        ([None], {}, "site1: expected a folder"),
        ("a", {"skip_files": ["1.png"]}, "skip_files: expected one string"),
    ],
)
def test_a_wrong_argument_is_named(sources, settings, words):
    with pytest.raises(ValueError, match=words):
        fit(sources, dry_run=True, **settings)


@pytest.mark.parametrize(
    "folders", [{1: "a", 2: "b"}.values(), {"a": 1, "b": 2}.keys(), {"a": 1, "b": 2}, np.array(["a", "b"])]
)
def test_any_iterable_of_folders_is_taken(folders):
    with open_sources(folders, FitConfig(folders=())) as config:
        assert config.folders == ("a", "b")


def test_ignored_pixels_teach_nothing_and_are_not_scored():
    """Three quarters of the masks are ignored; as background they would outvote the objects."""
    masks = torch.tensor(IMAGES > 127).byte()
    sparse_masks = masks.masked_fill(torch.arange(60)[:, None, None] % 4 > 0, 255)
    torch.manual_seed(0)
    examples = Examples(torch.tensor(IMAGES)[:, None], sparse_masks)
    student = train_student(examples, 2, 60, Symmetry(), torch.device("cpu"))
    assert score_predictions(student.predict(examples.images, Symmetry()), masks, [1])[0] > 0.85
    assert score_predictions(masks, sparse_masks, [1]) == [1.0]


@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_a_dataset_and_a_table_agree_on_their_masks_through_a_resume(capfd, monkeypatch):
    """The table's site has only the second class, as the value 90, which it would number 1."""
    Path("temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(Path("temporary").resolve()))
    rows = ["path,class,masks,mask values"]
    for number, image in enumerate(IMAGES):
        write_picture(f"files/{number}.png", image)
        write_picture(f"files/{number}m.png", np.where(image > 127, 90, 255 * (image < 20)).astype(np.uint8))
        rows.append(f"files/{number}.png,{number % 2},files/{number}m.png,90=<b>gland|255=ignore")
    Path("south.csv").write_text("\n".join(rows))
    sites = {"north": (IMAGES, LABELS, np.uint8(IMAGES < 60)), "south": "south.csv"}
    sites["north"][2][0, :4, :4] = 2
    settings = {"out": "run", "image_size": 32, "batch_size": 2, "labels": True}
    fit(sites, steps=2, **settings)
    run = fit(sites, steps=40, masks=True, **settings)
    assert not list(Path("temporary").glob("dance-*"))
    assert "the masks' values 1, 2 have no name" in capfd.readouterr().out
    assert {step: list(row) for step, row in read_scores(run).items()} == {2: [*sites], 40: [*sites]}
    assert "<td>&lt;b&gt;gland</td>" in (run / "report.html").read_text()
    lessons = json.loads((run / "scores.json").read_text())["findings"]["lessons"]
    [[row]] = [x["classes"] for x in lessons if x["segments"] and x["site"] == "south"]
    assert (row["class_name"], row["from_own"] > 0.8) == ("<b>gland", True)
    assert main(["sample", "run", "-n", "20", "--site", "south", "--out", "drawn"]) == 0
    labels = json.loads(Path("drawn/dataset.json").read_text())["labels"]
    assert labels == {"background": 0, "mask_1": 1, "mask_2": 2, "<b>gland": 3}
    assert {int(x) for path in Path("drawn/labelsTr").iterdir() for x in np.unique(Image.open(path))} == {
        0,
        3,
    }
    generator = load_generator(run)
    assert torch.equal(generator.sample(2, classes=["1"]), generator.sample(2, classes=[1]))
    assert [row.class_name for row in learn(run, "south.csv", steps=2).scores] == ["<b>gland"]
    assert check("drawn", "south.csv", run=run).site == "south"


@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_samples_have_the_labels_of_the_dataset():
    class Unsorted(list):
        classes = ("well", "ill")

    dataset = Unsorted(zip(IMAGES[:8], LABELS[:8], strict=True))
    run = fit({"a": dataset}, labels=True, image_size=32, batch_size=2, steps=1, evaluate=False)
    assert load_generator(run).class_names == ("well", "ill")
    assert (run / "generator.pt2").exists()
