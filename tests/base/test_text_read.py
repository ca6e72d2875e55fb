"""Text files as people save them: encodings, ends of lines, and JSON and TOML with their faults."""

from __future__ import annotations

from pathlib import Path

import pytest

from dance.base.read_text import read_json, read_text, read_toml

TEXT = "M\u00fcller \u20ac\nzwei\n\ndrei"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_one_text_in_all_encodings(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "file"
    for text in (TEXT, TEXT + "\n"):
        path.write_bytes(text.replace("\n", end).encode(encoding))
        assert read_text(path).rstrip("\n") == TEXT


@pytest.mark.parametrize("name", ["M\u00fcller", "ni\u00f1o", "\u00d8deg\u00e5rd", "na\u00efve", "\u20ac 5"])
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("num_rows", [0, 20_000])
def test_a_single_accented_name(tmp_path, name, encoding, num_rows):
    text = "path;class\n" + "a.png;normal\n" * num_rows + f"b.png;{name}"
    (tmp_path / "file").write_bytes(text.encode(encoding))
    assert read_text(tmp_path / "file") == text


def test_what_is_too_large_is_refused_before_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with path.open("wb") as file:
        file.truncate(10**11)  # a hole
    with pytest.raises(ValueError, match="expected at most 50 MB, got a larger file"):
        read_text(path)
    path.write_bytes(b"ab\0\0\1cd")
    with pytest.raises(ValueError, match="not a text file"):
        read_text(path)
    with pytest.raises(ValueError, match="cannot be read"):
        read_text(tmp_path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"a": 1,\n "b" 2}', "Expecting ':'.* line 2 "),
        ('{"a": 1, "a": 2}', "'a' comes twice in one object"),
        ('{"a": NaN}', "NaN is not a number in JSON"),
        ("[" * 200_000, "cannot be read as JSON"),
    ],
)
def test_faults_in_json(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "file.json"
    path.write_text(text)
    with pytest.raises(ValueError, match=f"file.json.*{message}"):
        read_json(path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a = 1\nb = \u201cx\u201d\n", "Invalid value .at line 2,"),
        ("a = 1\na = 2\n", "Cannot overwrite a value"),
        ("a = " + "[" * 100_000, "cannot be read as TOML"),
        ("a." * 100_000 + "a = 1", "cannot be read as TOML"),
    ],
)
def test_faults_in_toml(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "file.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=f"file.toml.*{message}"):
        read_toml(path)
    path.write_bytes("\ufeffa = 1\r\n".encode())
    assert read_toml(path) == {"a": 1}


@pytest.mark.parametrize(
    ("encoding", "names"),
    [
        ("cp1251", "кошка собака"),
        ("cp1253", "γάτα σκύλος"),
        ("cp1252", "bénin lésion"),
        ("cp1252", "niño pájaro"),
    ],
)
def test_class_names_in_a_code_page_of_windows(tmp_path, encoding, names):
    text = "\n".join(f"{index}.png,{name}" for index, name in enumerate(names.split() * 5))
    (tmp_path / "a.csv").write_text(text, encoding)
    assert read_text(tmp_path / "a.csv") == text


@pytest.mark.parametrize(
    ("encoding", "name"),
    [("cp1252", "bénin"), ("cp1252", "tête"), ("cp1252", "Größe"), ("cp1251", "опухоль")],
)
def test_rows_of_numbers_do_not_outweigh_a_name(tmp_path, encoding, name):
    pixels = ",".join(str(index * 37 % 256) for index in range(784))
    text = "\n".join(f"{label},{pixels}" for label in ["normal"] * 30 + [name])
    (tmp_path / "a.csv").write_text(text, encoding)
    assert read_text(tmp_path / "a.csv") == text


@pytest.mark.parametrize("encoding", ["cp1250", "utf-8", "utf-16"])
def test_a_guessed_code_page_is_named(tmp_path, caplog, encoding):
    (tmp_path / "a.csv").write_text("a.png,łagodny\nb.png,złośliwy\n", encoding)
    read_text(tmp_path / "a.csv")
    assert ("a.csv is not Unicode" in caplog.text) == (encoding == "cp1250")
