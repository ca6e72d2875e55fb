"""The commands of the README and docs/fit.md lead from folders to a checked set and a site's network."""

import csv
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from scan_files import make_texture, write_picture

from dance.cli import main
from dance.data.sets.labs import TRAINED_CLASSES
from dance.data.sets.white_cells import CLASSES

ROOT = Path(__file__).parents[2]
BRIEFLY = {"fit": "--steps 2 --image-size 32 --no-evaluate", "learn": "--steps 2"}


def read_commands(page):
    lines = re.findall(
        r"^dance ((?:fit|sample|check|clear|learn) .*)", (ROOT / page).read_text(), re.MULTILINE
    )
    return [shlex.split(line, comments=True) for line in lines]


def test_the_commands_of_the_readme_are_among_those_of_the_guide():
    commands = read_commands("README.md")
    assert [words[0] for words in commands] == ["fit", "sample", "learn"]
    assert all(words in read_commands("docs/fit.md") for words in commands)


@pytest.mark.slow
@pytest.mark.processes
def test_the_guide_runs_as_written(tmp_path, monkeypatch, networks):
    monkeypatch.chdir(tmp_path)
    for seed, (site, classes) in enumerate(TRAINED_CLASSES.items()):
        for label, number in np.ndindex(len(CLASSES), 15):
            split = "train" if number > 2 and CLASSES[label] in classes else "test"
            path = Path("labs", site, split, CLASSES[label], f"{number}.png")
            write_picture(path, make_texture([seed, label, number]))
    for words in read_commands("docs/fit.md"):
        words = ["50" if word == "1000" else word for word in words]
        assert main([*words, *BRIEFLY.get(words[0], "").split()]) == 0, words
    assert "Not checked" not in Path("drawn/README.txt").read_text()
    assert Path("classes.png").is_file()
    with open("model_test.csv", encoding="utf-8-sig") as file:
        assert len(list(csv.DictReader(file))) == 3 * 15 + 2 * 3
