"""Names of a class that look alike are one class."""

import json
from dataclasses import replace

import numpy as np
import pytest
import tiny_resnet
from PIL import Image
from scan_files import write_picture

import dance.data
from dance import cli
from dance.data.common.label_text import keep_spellings
from dance.errors import DanceError
from dance.gan import RunConfig, by_hand, load_generator, run
from dance.gan.builtin.data.node_data import run_data


def write_table(folder, labels):
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(len(labels)):
        Image.new("L", (8, 8), 10 * index).save(folder / f"{index:02d}.png")
    rows = [f"{index:02d}.png,{label}" for index, label in enumerate(labels)]
    (folder / "labels.csv").write_text("\n".join(["file,label", *rows]), encoding="utf-8")


@pytest.mark.parametrize("spelling", ["très\u00a0dense", "très\u202fdense\u200b", "tre\u0300s dense"])
def test_another_spelling_does_not_split_a_class(spelling, tmp_path):
    write_table(tmp_path, ["très dense", spelling, "clair", "clair"] * 3)
    assert dance.data.load(tmp_path).labels.tolist() == [1, 1, 0, 0] * 3


@pytest.mark.medium
@pytest.mark.parametrize(
    ("names", "folders", "partition"),
    [
        (("e\u0301rable", "pin"), [""], "iid"),
        (("a b", "a\u00a0b", "pin"), [""], "iid"),
        (("e\u0301rable", "pin"), ["node-1", "node-2", "test"], "folders"),
    ],
)
@pytest.mark.parametrize("has_table", [True, False])
def test_a_run_from_before_the_cleaning_keeps_its_classes(names, folders, partition, has_table, tmp_path):
    write = write_table if has_table else write_folders
    for folder in folders:
        write(tmp_path / "photos" / folder, names * 8)
    out = tmp_path / "run"
    flags = [
        "--algorithm",
        "ac-gan",
        "--simulate",
        "--conditional",
        "--d-nodes",
        "2",
        "--batch-size",
        "4",
        "--evaluate-every",
        "0",
        "--evaluate-images",
        "100",
    ]
    flags += ["--data", str(tmp_path / "photos"), "--partition", partition, "--out", str(out)]
    with keep_spellings():
        assert cli.main(["train", *flags, "--rounds", "2"]) == 0
    assert cli.main(["train", "--resume", str(out), "--rounds", "3"]) == 0
    assert json.loads((out / "summary.json").read_text())["rounds"] == 3
    assert load_generator(out).class_names == names


@pytest.mark.medium
def test_so_does_a_run_on_arrays(tmp_path):
    names = ("e\u0301rable", "pin")
    arrays = (np.random.default_rng(0).integers(0, 256, (16, 8, 8), np.uint8), np.array(names * 8))
    settings = {"d_nodes": 2, "batch_size": 4, "evaluate_every": 0, "out": str(tmp_path / "run")}
    config = RunConfig(simulate=True, conditional=True, rounds=2, evaluate_images=100, **settings)
    with keep_spellings():
        run(config, data=arrays)
    result = run(replace(config, resume=config.out, rounds=3), data=arrays)
    assert load_generator(result.folder).class_names == names


def write_old_and_new(write, folder):
    """Returns the files of two nodes with the same labels, of which the first is from before the cleaning."""
    write_table(folder / "photos", ("e\u0301rable", "pin") * 12)
    config = RunConfig(conditional=True, image_size=32)
    with keep_spellings():
        old_file = write(folder / "photos", "a", folder / "old", config)
    return [old_file, write(folder / "photos", "b", folder / "new", config)]


@pytest.mark.medium
def test_gaussians_from_before_the_cleaning_join_newer_ones(tmp_path):
    files = write_old_and_new(by_hand.gaussians, tmp_path)
    joined = by_hand.join(files, tmp_path / "joined")
    assert load_generator(joined.folder).class_names == ("e\u0301rable", "pin")


@pytest.mark.slow
def test_a_node_trains_by_a_plan_with_uncleaned_classes(tmp_path, monkeypatch):
    tiny_resnet.write(tmp_path, width=64)
    monkeypatch.setenv("DANCE_PRETRAINED", str(tmp_path))
    summaries = write_old_and_new(by_hand.summary, tmp_path)
    plans = by_hand.plan(summaries, tmp_path / "plans", RunConfig(model="painter", rounds=1))
    by_hand.train(plans["b"], tmp_path / "photos", tmp_path / "new.generator")
    assert "classes   e\u0301rable, pin\n" in by_hand.show(tmp_path / "new.generator")


def write_folders(folder, labels):
    for index, label in enumerate(labels):
        write_picture(folder / label / f"{index}.png", np.full((8, 8), 10 * index, np.uint8))


def test_folders_spell_their_classes_as_tables_do_and_keep_their_numbers(tmp_path):
    write_folders(tmp_path, ["a\u00a0b", "e\u0301rable", "pin "] * 4)
    assert dance.data.load(tmp_path).class_names == ("a b", "érable", "pin ")


@pytest.mark.medium
def test_nodes_with_folders_and_with_a_table_number_their_classes_alike(tmp_path):
    photos, labels = tmp_path / "photos", ["e\u0301rable", "pin", "pin"] * 4
    write_folders(photos / "node-1", labels)
    write_table(photos / "node-2", labels)
    write_folders(photos / "test", labels)
    settings = {"d_nodes": 2, "batch_size": 4, "evaluate_images": 100, "out": str(tmp_path / "run")}
    config = RunConfig(
        data=str(photos), partition="folders", simulate=True, conditional=True, rounds=2, **settings
    )
    data = run_data(config)
    for part in (*data.parts, data.real):
        assert part.class_names == ("pin", "érable")
        assert part.labels.bincount().tolist() == [8, 4]
    run(config)
    assert cli.main(["train", "--resume", config.out, "--rounds", "3"]) == 0
    assert load_generator(config.out).class_names == ("pin", "érable")

    write_table(photos / "node-2", ["sapin", "pin"] * 6)
    with pytest.raises(DanceError, match="not those of node-1"):
        run_data(config)


@pytest.mark.parametrize("writers", [(write_folders, write_table), (write_table, write_folders)])
def test_the_test_images_number_their_classes_as_the_nodes_do(writers, tmp_path):
    for write, folder in zip(writers, ["node-1", "test"], strict=True):
        write(tmp_path / folder, ["e\u0301rable", "pin", "pin"] * 4)
    settings = {"d_nodes": 1, "batch_size": 4, "simulate": True, "conditional": True}
    data = run_data(RunConfig(data=str(tmp_path), partition="folders", **settings))
    assert data.real.class_names == data.parts[0].class_names
    assert data.real.labels.bincount().tolist() == data.parts[0].labels.bincount().tolist()
