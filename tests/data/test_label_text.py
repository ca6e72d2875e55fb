"""Names of a class that look alike are one class."""

import pytest
from PIL import Image

import dance.data


@pytest.mark.parametrize("spelling", ["très\u00a0dense", "très\u202fdense\u200b", "tre\u0300s dense"])
def test_another_spelling_does_not_split_a_class(spelling, tmp_path):
    labels = ["très dense", spelling, "clair", "clair"] * 3
    for index in range(len(labels)):
        Image.new("L", (8, 8), 10 * index).save(tmp_path / f"{index:02d}.png")
    rows = [f"{index:02d}.png,{label}" for index, label in enumerate(labels)]
    (tmp_path / "labels.csv").write_text("\n".join(["file,label", *rows]), encoding="utf-8")
    assert dance.data.load(tmp_path).labels.tolist() == [1, 1, 0, 0] * 3
