"""Tables as people and spreadsheets save them, and the tables that dance writes."""

import csv
import io

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dance.base.tables import TableError, format_table, parse_table, read_table, unescape

ROWS = [["path", "class"], ["a b.png", "007"], ["c.png", "NA"], ["d.png", 'M\u00fcller, "B"; 1,5']]


def save(rows, **options):
    text = io.StringIO()
    csv.writer(text, **options).writerows(rows)
    return text.getvalue()


def score(cells):
    return len({"path", "class"}.intersection(cells))


@pytest.mark.parametrize("delimiter", ",;\t| ")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
def test_one_table_in_all_forms(tmp_path, delimiter, encoding, quoting):
    path = tmp_path / "table.csv"
    path.write_bytes(save(ROWS, delimiter=delimiter, quoting=quoting).encode(encoding))
    assert list(read_table(path)) == list(enumerate(ROWS, 1))


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("0,5;1,5\n1,5;2,5", [(1, ["0,5", "1,5"]), (2, ["1,5", "2,5"])]),
        ("sep=,\na;b,c;d", [(2, ["a;b", "c;d"])]),
        ('a,b\n,\n\n "c" , d \n\x1a', [(1, ["a", "b"]), (4, ["c", "d"])]),
        ('a,"b\nc"\nd,5" disk', [(1, ["a", "b\nc"]), (3, ["d", '5" disk'])]),
        ("  1   2\n3 \t4 ", [(1, ["1", "2"]), (2, ["3", "4"])]),
        ("", []),
    ],
)
def test_rows_and_their_lines(text, rows):
    assert list(parse_table("t.csv", text)) == rows


def test_the_header_decides_the_delimiter_and_ends_the_titles():
    text = '"Slides" of May, June\nby A, B\nand C, D\n\npath;class\n;\na.png;cat'
    header, below = parse_table("t.csv", text).find_header(score)
    assert header == (5, ["path", "class"])
    assert list(below) == [(7, ["a.png", "cat"])]
    assert list(parse_table("t.csv", "path,class").find_header(score)[1]) == []
    assert parse_table("t.csv", "a,b").find_header(score) is None


@pytest.mark.parametrize("rest", ["", "\nc.png,dog", '\nc.png,"dog"', "\nc.png,dog" * 50_000], ids=len)
def test_an_unclosed_quote_is_an_error_with_its_line(rest):
    with pytest.raises(TableError, match=r"t\.csv, line 3: a quote is not closed"):
        list(parse_table("t.csv", f'path,class\na.png,cat\nb.png,"cat{rest}'))


@given(st.lists(st.text(st.characters(exclude_categories=()), min_size=1), min_size=1, max_size=4))
@example(
    ["=1+1", " =1", "@a", "-1", "'a", "$'a'", "caf\udce9", "a\rb", "C:\\new\\x\n", 'a" ,b', "\x1b[0m", "a|b"]
)
def test_written_texts_come_back_and_are_no_formulas(tmp_path_factory, texts):
    path = tmp_path_factory.getbasetemp() / "written.csv"
    path.write_bytes(format_table(["path", "class"], [[text, text] for text in texts], names=["class"]))
    _, below = read_table(path).find_header(score)
    assert [list(map(unescape, row.cells)) for row in below] == [[text, text] for text in texts]
    cells = [cell for row in csv.reader(io.StringIO(path.read_text("utf-8-sig"))) for cell in row]
    assert not any(cell.lstrip().startswith(tuple("=+-@")) or "\x1b" in cell for cell in cells)


def test_only_names_are_kept_from_becoming_numbers():
    rows = [["007", "007", -1.5], ["1/2.png", "TRUE", None], ["a", "P12", 0]]
    lines = format_table(["path", "class", "x"], rows, names=["class"]).decode("utf-8-sig").splitlines()
    assert lines == ["path,class,x", "007,'007,-1.5", "1/2.png,'TRUE,", "a,P12,0"]
