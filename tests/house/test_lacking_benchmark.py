"""The table of `benchmarks.fitting.lacking` follows from its runs."""

from pathlib import Path

from benchmarks.findings import RESULTS, read_rows
from benchmarks.fitting.lacking import Outcome, format_row, write_outcomes


def test_a_row_tells_the_classes_of_a_site_from_those_that_it_lacks() -> None:
    names = ("eosinophil", "lymphocyte", "monocyte", "neutrophil")
    runs = [
        Outcome("bccd", "FedAvg", seed, dict(zip(names, recalls, strict=True)), "a CPU")
        for seed, recalls in enumerate([(100, 20, 40, 80), (80, 0, 20, 60)])
    ]
    assert format_row(runs) == ["bccd", "FedAvg", "50", "80", "20", "60, 40"]


def test_the_stored_table_is_that_of_the_stored_runs(tmp_path: Path) -> None:
    stored = RESULTS / "fit_lacking.json"
    write_outcomes(read_rows(stored, Outcome), tmp_path / stored.name)
    assert (tmp_path / "fit_lacking.md").read_text() == stored.with_suffix(".md").read_text()
