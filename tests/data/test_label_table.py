"""Labels in a table beside the pictures, as spreadsheets, Kaggle and medical archives write them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from dance import data
from dance.base.tables import format_table
from dance.errors import DanceError

LABELS = ["cat", "dog", "cat", "ant", "dog", "cat"]
NAMES = [f"img_{k:03}.png" for k in range(len(LABELS))]


def pictures(folder: Path, names: list[str] = NAMES) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for k, name in enumerate(names):
        Image.fromarray(np.full((4, 4), 10 * k, np.uint8)).save(folder / name)


def table(header: str = "file,label", form: str = "{name},{label}", end: str = "\n") -> str:
    lines = [
        form.format(k=k, name=n, stem=n[:-4], label=y)
        for k, (n, y) in enumerate(zip(NAMES, LABELS, strict=True))
    ]
    return end.join(([header] if header else []) + lines) + end


def check(found: data.ImageData, labels: list[str] = LABELS) -> None:
    assert found.labels is not None
    assert [found.class_names[k] for k in found.labels] == labels
    assert found.class_names == ("ant", "cat", "dog")


@pytest.mark.parametrize(
    "text",
    [
        table(),
        table(""),
        table().replace("cat", "cat\0", 1),
        table("image_id,breed", "{stem},{label}"),
        table("id;class", "{name};{label}", "\r\n"),
        table("id\tclass", "{name}\t{label}"),
        table('"path","label"', '"train/{name}","{label}"'),
        table("path,label", "C:\\photos\\{name}, {label} "),
        table("lesion,image,dx,age", "HAM_{k},{stem},{label},50"),
        table(",name,what", "{k},{name},{label}"),  # pandas' index
        table("", "{name}  {label}"),
        table("#Image CLASS-ID BREED", "{stem} {label} 1"),
        table("image,ant,cat,dog").split("\n")[0]
        + "\n"
        + "\n".join(
            f"{n[:-4]}," + ",".join(str(float(y == c)) for c in ("ant", "cat", "dog"))
            for n, y in zip(NAMES, LABELS, strict=True)
        ),
        "Animals of 2024\n\n" + table(),
    ],
)
@pytest.mark.parametrize("coding", ["utf-8", "utf-8-sig", "utf-16"])
def test_tables_as_people_save_them(tmp_path: Path, text: str, coding: str) -> None:
    pictures(tmp_path / "images")
    (tmp_path / "train.csv").write_bytes(text.encode(coding))
    found = data.load(tmp_path)
    check(found)
    assert found.left_out in ((), ("1 line of train.csv without an image",))


@pytest.mark.parametrize("num_tables", [9, 10, 20])
def test_tables_that_were_read_are_not_reported_as_left_out(tmp_path: Path, num_tables: int) -> None:
    for part in range(num_tables):
        names = [f"{part:02}_{name}" for name in NAMES]
        pictures(tmp_path / "images", names)
        (tmp_path / f"part_{part}.csv").write_text(table(form=f"{part:02}_{{name}},{{label}}"))
    dataset = data.load(tmp_path)
    check(dataset, LABELS * num_tables)
    assert dataset.left_out == ()


def test_lines_and_images_without_each_other_are_counted(tmp_path: Path) -> None:
    pictures(tmp_path)
    lines = table().splitlines()
    (tmp_path / "labels.csv").write_text("\n".join([*lines[:5], "gone.png,cat", "img_005.png,"]))
    found = data.load(tmp_path)
    check(found, LABELS[:4])
    assert found.left_out == ("1 line of labels.csv without an image", "2 images without a label")


def test_kaggle_and_archives_in_pieces(tmp_path: Path) -> None:
    pictures(tmp_path / "k" / "train")
    pictures(tmp_path / "k" / "test", ["a.png", "b.png"])
    (tmp_path / "k" / "train.csv").write_text(table("id,label", "{stem},{label}"))
    (tmp_path / "k" / "sample_submission.csv").write_text("id,label\na,cat\nb,cat\n")
    found = data.load(tmp_path / "k")
    check(found)
    assert (len(found.test_images), found.test_labels) == (2, None)
    pictures(tmp_path / "h" / "HAM_images_part_1", NAMES[:3])
    pictures(tmp_path / "h" / "HAM_images_part_2", NAMES[3:])
    (tmp_path / "h" / "metadata.csv").write_text(table("image_id,dx", "{stem},{label}"))
    check(data.load(tmp_path / "h"))


def test_numbers_lose_their_zeros_in_a_spreadsheet(tmp_path: Path) -> None:
    pictures(tmp_path, [f"{k:04}.png" for k in range(6)])
    (tmp_path / "a.csv").write_text(table("id,label", "{k},{label}"))
    check(data.load(tmp_path))


def test_folders_that_are_classes_come_first(tmp_path: Path) -> None:
    pictures(tmp_path / "old", NAMES[:3])
    pictures(tmp_path / "new", NAMES[3:])
    (tmp_path / "train.csv").write_text(table())
    assert data.load(tmp_path).class_names == ("new", "old")


@pytest.mark.parametrize("column", ["partition", "caption", "mass"])
def test_the_only_other_column_may_be_no_label(tmp_path: Path, column: str) -> None:
    names = [f"{k:02}.png" for k in range(20)]
    pictures(tmp_path, names)
    values = {"partition": lambda k: k // 15, "caption": lambda _: "a dog", "mass": lambda k: 50 + k}[column]
    lines = [f"image,{column}", *(f"{name},{values(k)}" for k, name in enumerate(names))]
    (tmp_path / "a.csv").write_text("\n".join(lines))
    assert data.load(tmp_path).labels is None


def test_what_is_unclear_is_said(tmp_path: Path) -> None:
    pictures(tmp_path)
    (tmp_path / "meta.csv").write_text(table("name,age,animal", "{name},{k},{label}"))
    found = data.load(tmp_path)
    assert found.labels is None
    assert "meta.csv (no label column found; name one label)" in found.left_out
    (tmp_path / "meta.csv").write_text(table() + "img_000.png,dog\n")
    with pytest.raises(DanceError, match=r"meta.csv: img_000.png has two labels, 'cat' and 'dog'"):
        data.load(tmp_path)
    (tmp_path / "meta.csv").write_bytes(table().replace("ant", "fourmi ailée").encode("latin-1"))
    assert "fourmi ailée" in data.load(tmp_path).class_names


@pytest.mark.parametrize("line", [2, 4])
def test_an_unclosed_quote_is_an_error_with_its_line(tmp_path: Path, line: int) -> None:
    pictures(tmp_path)
    (tmp_path / "labels.csv").write_text(table().replace(f"{NAMES[line - 2]},", f'{NAMES[line - 2]},"'))
    with pytest.raises(DanceError, match=f"labels.csv, line {line}: a quote is not closed"):
        data.load(tmp_path)
    with pytest.raises(DanceError, match=f"line {line}: a quote is not closed"):
        data.index_folder(tmp_path, labels=True, layout=data.Layout(label_column="label"))


def test_a_table_that_dance_has_written_gives_its_labels(tmp_path: Path) -> None:
    names, labels = ["-1.png", "=2.png", "3.png"], ["007", "+", "'a'b"]
    pictures(tmp_path, names)
    content = format_table(["file", "class"], zip(names, labels, strict=True), names=["class"])
    (tmp_path / "labels.csv").write_bytes(content)
    index = data.index_folder(tmp_path, labels=True)
    assert {Path(page.path).name: label for page, label in index.train} == dict(
        zip(names, labels, strict=True)
    )


COUNT = 30
SHUFFLED = np.random.default_rng(0).permutation(COUNT).tolist()


def shade(k: int) -> str:
    return "dark" if k < COUNT // 2 else "light"


def shaded(folder: Path, name: Callable[[int], str] = "{}.png".format) -> None:
    """Images whose pixels say their label."""
    for k in range(COUNT):
        (folder / name(k)).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((4, 4), 20 if shade(k) == "dark" else 230, np.uint8)).save(folder / name(k))


def rows(header: str, form: str) -> str:
    lines = (
        form.format(row=row, r=row + 1, k=k, y=shade(k), p=k // 3, i=k % 3, e="")
        for row, k in enumerate(SHUFFLED)
    )
    return "\n".join([header, *lines, ""])


def check_shades(
    found: data.ImageData, count: int = COUNT, names: tuple[str, ...] = ("dark", "light")
) -> None:
    assert found.labels is not None
    assert (len(found.images), found.class_names) == (count, names)
    assert found.labels.tolist() == (found.images.mean((1, 2, 3)) > 0).tolist()


@pytest.mark.parametrize(
    ("header", "form"),
    [
        (",file,label", "{row},{k}.png,{y}"),  # pandas
        (",id,label", "{row},{k},{y}"),
        ("Unnamed: 0,id,label", "{row},{k}.0,{y}"),
        ('"","file","label"', '"{r}","{k}.png","{y}"'),  # R: write.csv
        ('"file" "label"', '"{r}" "{k}.png" "{y}"'),  # R: write.table
        ('"id"\t"label"', '"{r}"\t{k}\t"{y}"'),
        ('"label" "site"', '"{k}.png" "{y}" "s{i}"'),  # with the files as row names
        ("age,label", "{k}.png,{row},{y}"),  # pandas: index_label=False
        ("age,image_id,label", "{row},{k},{y}"),
        ("file;diagnosis;size", "{k}.png;{y};3,{row}"),
        ("sep=;\ndiagnosis;size;file", "{y};3,{i};scans/{k}.png"),
        ("file,what,,", "{k}.png,{y},,"),
    ],
)
def test_the_column_of_names_wins_over_numbers_that_match_by_chance(
    tmp_path: Path, header: str, form: str
) -> None:
    shaded(tmp_path)
    (tmp_path / "labels.csv").write_text(rows(header, form))
    check_shades(data.load(tmp_path))
    (tmp_path / f"{SHUFFLED[0]}.png").unlink()
    check_shades(data.load(tmp_path), COUNT - 1)


@pytest.mark.parametrize(
    ("header", "form", "cause"),
    [
        ("a,b,label", "{row},{k},{y}", "columns 1 and 2 name different images"),
        (",file,label", "{row},other_{k}.png,{y}", "only its row numbers"),
        ('"","label"', '"{r}","{y}"', "only its row numbers"),
        ("file,label", "{k}.png,{y}|{i}", "several labels"),
        ("file,label", "{k}.png,\"['{y}', 'x']\"", "several labels"),
        ("file;label", "{k}.png;{i},5", "measurement"),
        ("file label", "{k}.png very {y}", "more cells than the header"),
        ("file,true_label,predicted_label", "{k}.png,{y},{i}", "true_label and predicted_label differ"),
    ],
)
def test_an_ambiguous_table_gives_no_labels_and_says_why(
    tmp_path: Path, header: str, form: str, cause: str
) -> None:
    shaded(tmp_path)
    (tmp_path / "labels.csv").write_text(rows(header, form))
    found = data.load(tmp_path)
    assert found.labels is None
    assert any(text.startswith("labels.csv") and cause in text for text in found.left_out), found.left_out


@pytest.mark.parametrize("missing", ["NA", "#N/A", "NaN", "null", "<NA>", "-", "#DIV/0!"])
def test_missing_values_are_no_class(tmp_path: Path, missing: str) -> None:
    shaded(tmp_path)
    text = rows("file,label", "{k}.png,{y}").replace("\n3.png,dark", f"\n3.png,{missing}")
    (tmp_path / "labels.csv").write_text(text.replace("\n4.png,dark", "\n4.png,Dark "))
    check_shades(data.load(tmp_path), COUNT - 1)
    (tmp_path / "labels.csv").write_text(
        text.replace("dark", "0.0").replace("light", "1.0")
    )  # as pandas does
    check_shades(data.load(tmp_path), COUNT - 1, ("0", "1"))


RECORDS = [{"file": f"{k}.png", "age": row, "label": shade(k)} for row, k in enumerate(SHUFFLED)]
BY_FILE = {f"{k}.png": shade(k) for k in SHUFFLED}


@pytest.mark.parametrize(
    "value",
    [
        BY_FILE,
        {"labels": BY_FILE},
        {"labels": [*BY_FILE.items()]},
        {file: {"label": [label]} for file, label in BY_FILE.items()},
        RECORDS,
        {"version": 1, "data": RECORDS},
        dict(enumerate(RECORDS)),
        {key: {row: each[key] for row, each in enumerate(RECORDS)} for key in RECORDS[0]},
        {key: [each[key] for each in RECORDS] for key in RECORDS[0]},
        {"columns": [*RECORDS[0]], "index": SHUFFLED[::-1], "data": [[*each.values()] for each in RECORDS]},
        "\n".join(map(json.dumps, RECORDS)),
        # pandas, with the files as the index: orient="columns", "split", and "split" of a Series
        {"age": dict(zip(BY_FILE, SHUFFLED, strict=True)), "label": BY_FILE},
        {"columns": ["age", "label"], "index": [*BY_FILE], "data": [*enumerate(BY_FILE.values())]},
        {"name": "label", "index": [*BY_FILE], "data": [*BY_FILE.values()]},
    ],
    ids=range(14),
)
def test_labels_in_json(tmp_path: Path, value: Any) -> None:
    shaded(tmp_path)
    (tmp_path / "labels.json").write_text(value if isinstance(value, str) else json.dumps(value), "utf-8-sig")
    (tmp_path / "other.json").write_text('{"columns": [1], "labels": 3, "a": [[], {}], "b": {}}')
    check_shades(data.load(tmp_path))


@pytest.mark.parametrize(
    ("name", "header", "form"),
    [
        (lambda k: f"patient_{k // 3}/{k}.png", "file,label", "{k}.png,{y}"),
        (lambda k: f"{k // 3:03}/s/{k % 3}.png", "path,label", "{p:03}/s/{i}.png,{y}"),
        (lambda k: f"P{k // 3}/{k % 3}.png", "patient,diagnosis", "P{p},{y}"),
        (lambda k: f"{k // 3:03}/{k}.png", "patient,diagnosis", "{p},{y}"),
        (lambda k: f"P{k % 3}/{k // 3}.png", "patient,file,label", "P{i},{p}.png,{y}"),
        (lambda k: f"{'x' * (k % 3)}x/{k}.png", "name,file,label", "{e:x<{i}}x,{k}.png,{y}"),
        (lambda k: f"P{k // 3}/{k % 3}.png", "", "P{p}/{i}.png,{y}"),
    ],
    ids=range(7),
)
def test_folders_of_patients_are_no_classes(tmp_path: Path, name: Any, header: str, form: str) -> None:
    shaded(tmp_path, name)
    (tmp_path / "labels.csv").write_text(rows(header, form))
    check_shades(data.load(tmp_path))


@pytest.mark.parametrize("name", ["labels.parquet", "labels.csv.gz", "labels.RData"])
def test_tables_of_other_formats_are_named_with_the_remedy(tmp_path: Path, name: str) -> None:
    shaded(tmp_path)
    (tmp_path / name).write_bytes(b"\0")
    assert f"{name}: tables of this format are not read; save it as plain CSV" in data.load(tmp_path).left_out


def test_the_folders_of_stylegan_are_no_classes(tmp_path: Path) -> None:
    name = "{0:05}/img{1:08}.png".format
    shaded(tmp_path, lambda k: name(k // 10, k))
    assert data.load(tmp_path).labels is None
    labels = [[name(k // 10, k), int(shade(k) == "light")] for k in range(COUNT)]
    (tmp_path / "dataset.json").write_text(json.dumps({"labels": labels}) + " " * 10**7)  # one long line
    check_shades(data.load(tmp_path), names=("0", "1"))


def test_a_table_never_spoils_class_folders(tmp_path: Path) -> None:
    shaded(tmp_path, lambda k: f"{shade(k)}/{k}.png")
    for text, said in (
        (rows("file,label", "{k}.png,{y}"), ""),
        (rows("file,label", "{k}.png,{i}"), "differ from the sub-folders"),
        (rows("file,label", "{k}.png,a\n{k}.png,b"), "two labels"),
    ):
        (tmp_path / "labels.csv").write_text(text)
        check_shades(found := data.load(tmp_path))
        assert said in " ".join(found.left_out)


@pytest.mark.parametrize("place", ["{}/metadata.csv", "{}.csv", "labels/{}Labels.csv"])
def test_splits_may_repeat_the_names_of_files(tmp_path: Path, place: str) -> None:
    (tmp_path / "labels").mkdir()
    for split, text in ("train", table()), ("test", table(form="{name},ant")):
        pictures(tmp_path / split)
        (tmp_path / place.format(split)).write_text(text)
    found = data.load(tmp_path)
    check(found)
    assert found.test_labels.tolist() == [0] * len(NAMES)


def test_a_table_that_names_no_image_says_so(tmp_path: Path) -> None:
    pictures(tmp_path)
    (tmp_path / "labels.csv").write_text(table(form="old-{name},{label}"))
    assert "labels.csv (no row names one image; list their paths)" in data.load(tmp_path).left_out


def test_tables_that_contradict_each_other_give_no_labels(tmp_path: Path) -> None:
    pictures(tmp_path)
    (tmp_path / "labels.csv").write_text(table())
    (tmp_path / "age.csv").write_text(table("file,age", "{name},3"))
    (tmp_path / "names.csv").write_text(table(form="{name},the {label}"))
    (tmp_path / "val.csv").write_text(table(form="{name},cat"))
    check(data.load(tmp_path))
    (tmp_path / "labels_fixed.csv").write_text("file,label\nimg_000.png,dog\n")
    found = data.load(tmp_path)
    assert found.labels is None
    assert "labels.csv and labels_fixed.csv (their labels differ; keep only the right one)" in found.left_out


@pytest.mark.parametrize(
    ("name", "header", "cells", "classes"),
    [
        ("list_eval_partition.txt", "", "0 1 2", ()),
        ("train_test_split.txt", "", "0 1", ()),
        ("folds.csv", "", "0 1 2", ()),
        ("a.csv", "", "train val Test", ()),
        ("a.csv", "image,phase", "Training PublicTest", ()),
        ("a.csv", "image,is_training_image", "0 1", ()),
        ("a.csv", "image,kfold", "0 1", ()),
        ("a.csv", "image,train,test", "0,1 1,0", ()),
        ("a.csv", "image,train,bus", "0,1 1,0", ("bus", "train")),
        ("a.csv", "", "train bus", ("bus", "train")),
        ("a.csv", "", "train,cat test,dog", ("cat", "dog")),
        ("train_split.txt", "", "0 1", ("0", "1")),
        ("mnist_subset.csv", "", "0 1", ("0", "1")),
        ("trainval_split.txt", "", "0 1 2 3", ("0", "1", "2", "3")),
        ("folds.txt", "", "0 1 2 3", ()),
        ("iris_train.txt", "", "0 1 2", ("0", "1", "2")),
        ("scaffold.txt", "", "0 1", ("0", "1")),
        ("fold1.txt", "", "0 1", ("0", "1")),
        ("splits.csv", "image,label", "0 1", ("0", "1")),
        ("a.csv", "image,dataset", "train val", ()),
        ("a.csv", "image,fold_id", "0 1", ()),
        ("a.csv", "image,valid", "True False", ()),
        ("folds.csv", "image,k", "0 1 2", ()),
    ],
)
def test_splits_are_no_classes(
    tmp_path: Path, name: str, header: str, cells: str, classes: tuple[str, ...]
) -> None:
    pictures(tmp_path)
    lines = [f"{file},{cell}" for file, cell in zip(NAMES, 3 * cells.split(), strict=False)]
    (tmp_path / name).write_text("\n".join([header, *lines]).strip())
    dataset = data.load(tmp_path)
    assert dataset.class_names == classes
    assert ("lists splits" in str(dataset.left_out)) == (not classes)


def write_column(path: Path, headings: str, cells: str) -> None:
    lines = [f"{file},{cell}" for file, cell in zip(NAMES, 3 * cells.split(), strict=False)]
    path.write_text("\n".join([f"file,{headings}", *lines]))


@pytest.mark.parametrize(
    ("name", "headings", "cells", "classes"),
    [
        ("meta.csv", "dataset", "mnist svhn usps", "mnist svhn usps"),
        ("meta.csv", "dataset_id", "1 2", "1 2"),
        ("cards.csv", "set_name", "base jungle", "base jungle"),
        ("a.csv", "fold_name", "barrel helix", "barrel helix"),
        ("a.csv", "test", "negative positive", "negative positive"),
        ("skin_folds.csv", "grade", "0 1 2 3", "0 1 2 3"),
        ("train_test.csv", "malignant", "0 1", "0 1"),
        ("a.csv", "kind,is_train", "cat,0 dog,1 cat,1", "cat dog"),
        ("a.csv", "kind,dataset", "cat,mnist dog,svhn cat,usps", "cat dog"),
    ],
)
def test_a_doubtful_column_gives_classes_and_one_note(
    tmp_path: Path, name: str, headings: str, cells: str, classes: str
) -> None:
    pictures(tmp_path)
    write_column(tmp_path / name, headings, cells)
    dataset = data.load(tmp_path)
    assert dataset.class_names == tuple(classes.split())
    (note,) = dataset.left_out
    assert name in note
    assert "is taken for" in note


def test_a_doubtful_table_yields_to_another_and_is_never_an_error(tmp_path: Path) -> None:
    pictures(tmp_path)
    write_column(tmp_path / "meta.csv", "dataset", "mnist svhn")
    (tmp_path / "kinds.csv").write_text(table("file,kind"))
    check(data.load(tmp_path))
    (tmp_path / "kinds.csv").unlink()
    with open(tmp_path / "meta.csv", "a") as file:
        file.write(f"\n{NAMES[0]},usps")
    assert data.load(tmp_path).labels is None
