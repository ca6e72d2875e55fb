"""The lists of tests name tests that exist, and a seed chooses the cases of a matrix."""

import re
from pathlib import Path

from ci import gate, order, smoke
from ci.sampling import draw_turns

ROOT = Path(__file__).parents[2]


def test_the_oracles_the_longest_files_and_the_allowed_skips_exist():
    script = (ROOT / ".ci" / "oracles").read_text()
    starts = re.findall(r"\b(?:tests|csrc|cuda)/[\w/.:]+", script)
    starts += order.LONGEST_FILES
    starts += [test for skip in gate.ALLOWED_SKIPS for test in skip["tests"]]
    for start in starts:
        path, _, function = start.partition("[")[0].partition("::")
        assert any(ROOT.glob(f"{path}*")), start
        assert not function or re.search(f"^def {function}", (ROOT / path).read_text(), re.MULTILINE), start


def test_the_smoke_tests_exist():
    for entry in smoke.read_entries():
        path, _, function = entry.partition("[")[0].partition("::")
        assert (ROOT / path).exists(), entry
        assert not function or f"def {function}(" in (ROOT / path).read_text(), entry


def test_the_turns_of_a_matrix_do_not_depend_on_other_tests():
    matrix = [f"test_a[{case}]" for case in range(18)]
    turns = draw_turns(matrix, "seed")
    assert sorted(turns.values()) == list(range(18))
    assert turns.items() <= draw_turns(["test_b[0]", "test_b[1]", *matrix], "seed").items()
