"""A stored table is the one that its stored figures give."""

from benchmarks.findings import RESULTS, load
from benchmarks.trainer_quality.__main__ import estimate_more_steps, rows


def test_the_trainer_tables_are_those_of_their_figures():
    results = load(RESULTS / "trainer_quality.json")
    lines = (RESULTS / "trainer_quality.md").read_text().splitlines()
    stored = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines if line.startswith("|")]
    figures = [row for row in stored if row[0] != "task" and not row[0].startswith(":")]
    assert figures == rows(results) + estimate_more_steps(results)
