"""Tables of pixels in the forms that pandas, NumPy, R and spreadsheets save."""

from __future__ import annotations

import re

import numpy as np
import pytest

from dance import data
from dance.data.common.images import get_class_names
from dance.data.sets import pixel_table
from dance.data.sets.in_memory import load_path
from dance.errors import DanceError

PIXELS = np.random.default_rng(0).integers(0, 256, (24, 64))
PIXELS[:, 0] = 0  # the corner of a digit
DIGITS = [str(row % 3) for row in range(24)]
NAMES = [("cat", "St. Bernard", "dog, old")[row % 3] for row in range(24)]
HEADINGS = [f"pixel{column}" for column in range(64)]
NUMBERS = [str(column) for column in range(64)]
COLUMNS = {
    "digit": DIGITS,
    "name": [f'"{name}"' for name in NAMES],
    "index": range(24),
    "shuffled": [row * 7919 % 1000 for row in range(24)],
    "joined": [row % 12 for row in range(24)],
    "long": [20240101000 + row for row in range(24)],
    "file": [f"{row}.png" for row in range(24)],
    "usage": ["Training", "PublicTest"] * 12,
    "age": [30, 40] * 12,
    "blank": [""] * 24,
    **{f"is{digit}": [int(label == digit) for label in DIGITS] for digit in "012"},
}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(pixel_table, "_BLOCK_ROWS", 5)


def make_lines(header="label,P", layout="digit,P", delimiter=",", form=str):
    """In `header`, P stands for pixel0, ... and N for 0, ...; in `layout`, P, L and R for all or half."""
    lines = []
    if header:
        parts = {"P": HEADINGS, "N": NUMBERS, "L": HEADINGS[:32], "R": HEADINGS[32:]}
        lines.append(delimiter.join(cell for name in header.split(",") for cell in parts.get(name, [name])))
    for row, image in enumerate(PIXELS):
        cells = [form(value) for value in image]
        parts = {"P": cells, "L": cells[:32], "R": cells[32:]}
        parts |= {name: [str(values[row])] for name, values in COLUMNS.items()}
        lines.append(delimiter.join(cell for name in layout.split(",") for cell in parts[name]))
    return lines


def load(tmp_path, lines, encoding="utf-8"):
    (tmp_path / "a.csv").write_text("\n".join(lines) + "\n", encoding)
    return data.load(tmp_path / "a.csv")


def check(found, labels=DIGITS, pixels=PIXELS):
    # Fractions have six digits.
    np.testing.assert_allclose(found.images.flatten(1), pixels / 127.5 - 1, atol=2e-6)
    if labels is None:
        assert found.labels is None
    else:
        assert [get_class_names(found)[label] for label in found.labels] == labels


def replace_cell(lines, line_number, column, cell):
    cells = lines[line_number - 1].split(",")
    cells[column] = cell
    return [*lines[: line_number - 1], ",".join(cells), *lines[line_number:]]


@pytest.mark.parametrize(
    ("header", "layout", "labels", "note"),
    [
        ("label,P", "digit,P", DIGITS, ""),
        ("", "digit,P", DIGITS, ""),
        ("P,digit", "P,digit", DIGITS, "'digit'.* taken for the labels"),
        ("L,kind,R", "L,digit,R", DIGITS, "'kind'.* taken for the labels"),
        ("", "P,digit", DIGITS, "column 65 .* taken for the labels"),
        ("N", "P", None, "line 1 .*no image"),
        ("N,64", "P,digit", DIGITS, "no image.*column 65"),
        ("0,N", "digit,P", DIGITS, "no image"),
        ("label,N", "digit,P", DIGITS, "no image"),
        (",N", "index,P", None, "without labels: column 1"),
        (",N,label", "shuffled,P,digit", DIGITS, "without labels: column 1"),
        (",N,64", "index,P,digit", DIGITS, "column 66"),
        (",P", "joined,P", None, "without labels: column 1"),
        (",P", "digit,P", DIGITS, "taken for the labels"),
        (",Unnamed: 0,label,P", "index,shuffled,digit,P", DIGITS, "2 columns"),
        ("id,P", "long,P", None, "without labels: .*'id'"),
        ("", "index,P", None, "without labels: column 1"),
        ("", "long,P", None, "without labels: column 1"),
        ("index,P", "digit,P", None, "without labels: .*'index'"),
        ("person_id,P", "joined,P", None, "without labels: .*'person_id'"),
        ("fold,P", "digit,P", DIGITS, "taken for the labels"),
        ("set,P", "usage,P", None, "without labels: .*'set'"),
        ("split,P", "digit,P", None, "without labels: .*'split'"),
        ("is_train,P", "is0,P", None, "without labels: .*'is_train'"),
        ("", "shuffled,digit,P", DIGITS, "without labels: column 1.*column 2 .* taken"),
        ("", "index,P,digit", DIGITS, "column 66"),
        ("label,P", "index,digit,P", DIGITS, "without labels: column 1"),  # R's row names
        ("# label,P", "digit,P", DIGITS, ""),
        ("#,label,P", "index,digit,P", DIGITS, "without labels: column 1"),
        ("label,P", "name,P", NAMES, ""),
        ("", "P,name", NAMES, ""),
        ("file,kind,P,Usage", "file,name,P,usage", NAMES, "'file'.*'Usage'"),
        ("age,P,class", "age,P,digit", DIGITS, "'age'"),
        ("P,label_0,label_1,label_2", "P,is0,is1,is2", DIGITS, ""),
        ("label,P,,", "digit,P,blank,blank", DIGITS, ""),
        ("label,P", "digit,P,blank", DIGITS, ""),
        ("", "blank,digit,P,blank", DIGITS, ""),
        ("label,P", "blank,P", None, "labels .they are missing"),
    ],
)
def test_columns_in_any_order(tmp_path, header, layout, labels, note):
    found = load(tmp_path, make_lines(header, layout))
    check(found, labels)
    assert re.search(note, str(found.left_out)) if note else not found.left_out


@pytest.mark.parametrize(
    ("delimiter", "form"),
    [
        (";", lambda value: f"{value / 255:g}".replace(".", ",")),
        ("\t", lambda value: f"{value:.1f}".replace(".", ",")),
        (",", lambda value: f'"{value / 255:g}"'.replace(".", ",")),
        (",", lambda value: f'"{value}"'),
        (", ", str),
        ("|", str),
        (" ", lambda value: f"{value:.18e}"),
    ],
)
def test_delimiters_quotes_and_decimal_commas(tmp_path, delimiter, form):
    check(load(tmp_path, make_lines("", "digit,P", delimiter, form)))
    check(load(tmp_path, make_lines("P,label", "P,name", delimiter, form)), NAMES)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("header", ["", "label,P", "0,N"])
def test_lines_around_the_rows(tmp_path, header, encoding):
    lines = make_lines(header, delimiter=";")
    repeated_header = lines[:1] if header else []
    above = ["sep=;", "Digits, 2024" + 64 * ";", 64 * ";", "# a comment"]
    between = ["", 64 * ";", "# another", *repeated_header]
    found = load(tmp_path, [*above, *lines[:9], *between, *lines[9:]], encoding)
    check(found)
    assert found.left_out[0].startswith("line 2 ")
    check(data.load(tmp_path))


@pytest.mark.parametrize("cell", ["#N/A", "#DIV/0!", "#NV", "Err:502", "", "nan", "NA"])
@pytest.mark.parametrize(("header", "line_number"), [("", 1), ("label,P", 2), ("label,P", 20)])
def test_an_image_without_a_label_is_counted(tmp_path, header, line_number, cell):
    found = load(tmp_path, replace_cell(make_lines(header), line_number, 0, cell))
    row = line_number - 1 - bool(header)
    check(found, DIGITS[:row] + DIGITS[row + 1 :], np.delete(PIXELS, row, axis=0))
    assert found.left_out == (f"1 image without a label (line {line_number} of a.csv)",)


LINES = ["Digits", "", *make_lines()]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (replace_cell(LINES, 20, 3, "#REF!"), r"line 20: column 4 \('pixel2'\) is '#REF!'"),
        (replace_cell(LINES, 4, 64, ""), r"line 4: column 65 \('pixel63'\) is empty"),
        (replace_cell(LINES, 9, 3, "inf"), "line 9: .* is 'inf'"),
        (replace_cell(LINES, 9, 3, '"7'), "line 9: a quote is not closed"),
        (replace_cell(LINES, 9, 3, "7,5"), "line 9: the table has 65 columns, .* has 66"),
        (replace_cell(LINES, 9, 0, "1x"), "line 9: the label '1x'"),
        ([*LINES, "1,0,25"], "line 28: the table has 65 columns, but this row has 3"),
        ([*LINES, "Total," + ",".join(map(str, PIXELS.sum(0)))], "line 28: it is a total"),
        ([*make_lines("", "P"), ",".join(map(str, PIXELS.sum(0)))], "line 25: it is a total"),
        (make_lines("age,kind,P", "age,digit,P"), "line 2: .*'age'.* and .*'kind'.* may both be the labels"),
        (make_lines("", "digit,P,L"), "line 1: 97 columns of numbers are not"),
        (make_lines("label,P", "P"), "line 1: 65 headings for rows of 64 cells"),
        (make_lines("N", "P")[:1], "line 1: expected a table of pixels"),
        (make_lines("P", "digit,P"), "line 1: 64 headings for rows of 65 cells"),
        (make_lines("", "L,digit,R"), "line 1: one column is no pixel.* name the columns label"),
        (make_lines("fold,kind,P", "is0,digit,P"), "line 2: .* may both be the labels"),
        ([line.rpartition(",")[0] for line in make_lines("")], "line 1: column 1 looks like labels"),
        (
            [*(",".join(map(str, numbers)) for numbers in np.divmod(np.arange(64), 8)), *make_lines("", "P")],
            "line 2: expected a header of one line",
        ),
        (make_lines("", "P", ";", lambda value: f"{16 * value:,}"), "line 1: .* may be .* no separators"),
        (["emotion,pixels", "0," + " ".join(NUMBERS)], "line 2: .* one in each cell, got '0,0 1 2"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_fault_is_refused_with_its_line(tmp_path, lines, message):
    with pytest.raises(DanceError, match=message):
        load(tmp_path, lines)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_single_accented_name(tmp_path, encoding):
    lines = replace_cell(make_lines(layout="name,P"), 2, 0, "Bär")
    assert "Bär" in load(tmp_path, lines, encoding).class_names


@pytest.mark.parametrize("labels", [[7] * 24, [0] * 24, [0] * 23 + [1], [10, 20, 300] * 8, list(range(10))])
def test_unusual_labels_stay_in_the_first_column(tmp_path, labels):
    pixels = PIXELS[: len(labels)]
    np.savetxt(tmp_path / "a.csv", np.c_[labels, pixels], "%d", ",")
    check(data.load(tmp_path / "a.csv"), list(map(str, labels)), pixels)


def load_digits():
    digits = data.load("digits")
    return np.rint((digits.images.flatten(1).numpy()[:300] + 1) * 127.5), digits.labels.numpy()[:300]


def test_a_long_index_without_a_heading_is_skipped(tmp_path):
    pixels = np.tile(load_digits()[0], (10, 1))
    np.savetxt(tmp_path / "a.csv", np.c_[np.arange(len(pixels)), pixels], "%d", ",")
    check(data.load(tmp_path / "a.csv"), None, pixels)


@pytest.mark.parametrize("noisy_pixel", [32, 63])
def test_a_rare_class_beside_dark_noise_needs_a_header(tmp_path, noisy_pixel):
    pixels, digits = load_digits()
    pixels[:, noisy_pixel] = np.random.default_rng(0).integers(0, 3, len(pixels))
    np.savetxt(tmp_path / "a.csv", np.c_[digits == 0, pixels], "%d", ",")
    with pytest.raises(DanceError, match="the values do not show which; name the columns label"):
        data.load(tmp_path / "a.csv")


@pytest.mark.parametrize("position", [0, 64])
def test_real_digits_with_their_labels_at_either_end(tmp_path, position):
    pixels, digits = load_digits()
    np.savetxt(tmp_path / "a.csv", np.insert(pixels, position, digits, axis=1), "%d", ",")
    check(data.load(tmp_path / "a.csv"), list(map(str, digits)), pixels)


def test_a_short_index_is_skipped_beside_labels_and_noted_alone(tmp_path):
    check(load(tmp_path, make_lines("", "index,digit,P")[:12]), DIGITS[:12], PIXELS[:12])
    assert "taken for the labels" in load(tmp_path, make_lines("", "index,P")[:12]).left_out[0]


def test_the_brightness_of_the_paper_is_no_class(tmp_path):
    ink, digits = load_digits()
    pixels = np.rint((255 - ink / 16) * np.random.default_rng(0).uniform(0.9, 1.0, (len(ink), 1)))
    np.savetxt(tmp_path / "a.csv", np.c_[pixels, digits], "%d", ",")
    found = data.load(tmp_path / "a.csv")
    check(found, list(map(str, digits)), pixels)
    assert re.search("column 65 .* name it label", found.left_out[0])


def test_a_run_that_had_no_labels_resumes_without_doubtful_ones(tmp_path):
    """A column named "fold" may have classes or splits, so a resumed run reads it as it did before."""
    folds = [0, 1, 2] * 8
    table = tmp_path / "a.csv"
    np.savetxt(table, np.c_[folds, PIXELS], "%d", ",", header=",".join(["fold", *HEADINGS]), comments="")
    for path in (table, table.parent):
        unlabelled = load_path(path, data.Fit(), had_labels=False)
        labelled = load_path(path, data.Fit(), had_labels=True)
        assert unlabelled.labels is None
        assert labelled.labels.tolist() == folds
        for found in (unlabelled, labelled):
            np.testing.assert_allclose(found.images.flatten(1), PIXELS / 127.5 - 1, atol=2e-6)


@pytest.mark.parametrize("prefix", ["", "pixel"])
def test_columns_that_were_sorted_as_text(tmp_path, prefix):
    order = sorted(range(64), key=str)
    header = ",".join(f"{prefix}{column}" for column in order)
    np.savetxt(tmp_path / "a.csv", PIXELS[:, order], "%d", ",", header=header, comments="")
    check(data.load(tmp_path / "a.csv"), None)


def test_gradients_are_no_header(tmp_path):
    pixels = np.arange(64) + 8 * np.arange(24)[:, None]
    np.savetxt(tmp_path / "a.csv", pixels, "%d", ",")
    check(data.load(tmp_path / "a.csv"), None, pixels)


def test_decimal_commas_beside_names_and_empty_cells(tmp_path):
    check(load(tmp_path, make_lines("file,label,P", "file,name,P,blank", ";", "{},0".format)), NAMES)
    check(load(tmp_path, make_lines("", "digit,P,blank", ", ")))
    check(load(tmp_path, make_lines(form='"{},0"'.format)))
