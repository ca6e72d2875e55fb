"""Which tests a change, a budget and a seed choose."""

import re
import subprocess
from datetime import timedelta
from pathlib import Path

import pytest

from ci import budget, change, durations, gate, outcomes, smoke
from ci.budget import choose
from ci.change import Change, Priority, Relevance, has_same_sources
from ci.durations import Duration
from ci.sampling import draw_turns

ROOT = Path(__file__).parents[2]
ORACLE = "tests/codecs/test_bits.py::test_every_target_and_number_of_threads_equals_the_oracle[avx2]"


@pytest.mark.parametrize(
    ("path", "node_id", "priority"),
    [
        ("csrc/base/half.h", ORACLE, Priority.REQUIRED),
        ("cuda/mix.cu", "tests/codecs/test_ptx.py::test_kernels_equal_the_cpu[sm_90-2]", Priority.REQUIRED),
        ("csrc/lowrank/layout.cpp", ORACLE, Priority.OTHER),
        ("dance/plan.py", ORACLE, Priority.OTHER),
        ("tests/data/test_data.py", "tests/data/test_data.py::test_a[1]", Priority.CHANGED_FILE),
        ("dance/data/tables.py", "tests/data/test_data.py::test_a", Priority.CHANGED_SOURCE),
        ("dance/topology.py", "tests/topology/test_topology.py::test_a", Priority.CHANGED_SOURCE),
        ("csrc/patches/a.h", "tests/patches/test_payloads.py::test_a", Priority.CHANGED_SOURCE),
        ("csrc/patches/a.h", "tests/codecs/test_codecs.py::test_a", Priority.OTHER),
    ],
)
def test_a_changed_file_gives_its_tests_priority(path, node_id, priority):
    assert Change("base", frozenset([path])).find_relevance(node_id) == Relevance(priority)


def test_the_tables_name_tests_and_sources_that_exist():
    starts = [*change.REQUIRED, *change.TESTS_OF]
    starts += [source for sources in change.REQUIRED.values() for source in sources]
    starts += [f"tests/{test}" for tests in change.TESTS_OF.values() for test in tests]
    starts += [test for skip in gate.ALLOWED_SKIPS for test in skip["tests"]]
    for start in starts:
        path, _, function = start.partition("[")[0].partition("::")
        assert any(ROOT.glob(f"{path}*")), start
        assert not function or re.search(f"^def {function}", (ROOT / path).read_text(), re.MULTILINE), start


def test_required_tests_exceed_the_budget_and_others_fill_it_by_priority(monkeypatch):
    relevances = {
        "required": Relevance(Priority.REQUIRED),
        "new": Relevance(Priority.NEW_TEST),
        "long": Relevance(Priority.CHANGED_FILE),
        "near": Relevance(Priority.CHANGED_SOURCE, 1),
        "far": Relevance(Priority.CHANGED_SOURCE, 2),
        "other": Relevance(Priority.OTHER),
    }
    costs_s = {"required": 10, "new": 5, "long": 50, "near": 5, "far": 5, "other": 5}
    monkeypatch.setattr(budget, "_ROTATING_SHARE", 0.0)
    for seed in "abcdefgh":
        assert choose(costs_s, relevances, {}, 0, seed) == {"required"}
        assert choose(costs_s, relevances, {}, 20, seed) == {"required", "new", "near"}
        assert choose(costs_s, relevances, {}, 25, seed) == {"required", "new", "near", "far"}
        assert choose(costs_s, relevances, {}, 65, seed) == {"required", "new", "long"}


def test_every_function_gets_a_case_first_and_all_cases_have_their_turn():
    costs_s = {f"test_{name}[{case}]": 1 for name in "abc" for case in range(6)}
    relevances = dict.fromkeys(costs_s, Relevance(Priority.OTHER))
    choices = [choose(costs_s, relevances, {}, 3, str(seed)) for seed in range(60)]
    for chosen in choices:
        assert sorted(node_id[:6] for node_id in chosen) == ["test_a", "test_b", "test_c"]
    assert set().union(*choices) == set(costs_s)
    assert choose(costs_s, relevances, {}, 3, "0") == choices[0]


def test_every_test_has_its_turn_although_the_change_would_fill_the_budget():
    """A quarter of 8 s is two tests of each run, so 15 runs reach all 30."""
    relevances = {f"test_changed[{case}]": Relevance(Priority.CHANGED_FILE) for case in range(10)}
    relevances |= {f"test_other_{number}": Relevance(Priority.OTHER) for number in range(20)}
    costs_s = dict.fromkeys(relevances, 1)
    pass_times = {}
    for run in range(15):
        chosen = choose(costs_s, relevances, pass_times, 8, str(run))
        assert len(chosen) == 8
        assert sum("changed" in node_id for node_id in chosen) >= 6
        pass_times |= dict.fromkeys(chosen, outcomes.NEVER + timedelta(1 + run))
    assert pass_times.keys() == relevances.keys()


def test_merged_outcomes_keep_the_latest_of_the_tests_that_exist(tmp_path):
    def write(path, *rows):
        lines = [f"{test}\t{result}\tabc\t2026-0{month}-01 00:00+00:00\t\n" for test, result, month in rows]
        path.parent.mkdir()
        path.write_text("".join(lines))

    write(tmp_path / outcomes.STORED, ("a", "passed", 4), ("b", "passed", 1), ("gone", "passed", 1))
    write(tmp_path / outcomes.MEASURED, ("a", "skipped", 2), ("b", "failed", 3), ("b", "passed", 2))
    outcomes.merge(tmp_path, {"a", "b", "never"})
    stored = outcomes.read(tmp_path / outcomes.STORED)
    assert [outcome[:3] for outcome in sorted(stored.values())] == [
        ("a", "passed", "abc"),
        ("b", "failed", "abc"),
    ]


def test_the_smoke_tests_exist():
    for entry in smoke.read_entries():
        path, _, function = entry.partition("[")[0].partition("::")
        assert (ROOT / path).exists(), entry
        assert not function or f"def {function}(" in (ROOT / path).read_text(), entry


def test_the_smoke_tests_fit_into_five_minutes_on_two_cores():
    """Of those 600 CPU seconds, the rest is for starting the workers, and for idle cores."""
    stored = durations.read(ROOT / durations.STORED)
    rows = [row for test, row in stored.items() if test.endswith(durations.SMOKE)]
    assert durations.add(rows).cpu_s <= 420


def test_the_turns_of_a_matrix_do_not_depend_on_other_tests():
    matrix = [f"test_a[{case}]" for case in range(18)]
    turns = draw_turns(matrix, "seed")
    assert sorted(turns.values()) == list(range(18))
    assert turns.items() <= draw_turns(["test_b[0]", "test_b[1]", *matrix], "seed").items()


@pytest.mark.parametrize(
    ("function", "cpu_s"),
    [("tests/a/x.py::f", 1), ("tests/a/x.py::new", 2), ("tests/a/new.py::f", 4), ("tests/new/x.py::f", 5)],
)
def test_an_unmeasured_test_is_estimated_by_its_nearest_slow_neighbours(function, cpu_s):
    stored = {
        "tests/a/x.py": Duration(100, 1, 2),
        "tests/a/x.py::f": Duration(2, 2, 4),
        "tests/a/x.py::g": Duration(1, 4, 8),
        "tests/a/x.py::outlier": Duration(1, 300, 300),
        "tests/a/y.py::f": Duration(1, 10, 20),
        "tests/b/x.py::f": Duration(1, 9, 18),
    }
    assert durations.estimate(function, stored) == (1, cpu_s, 2 * cpu_s)


def test_the_stored_durations_give_an_estimate():
    assert durations.estimate("tests/new/x.py::f", durations.read(ROOT / durations.STORED)).cpu_s > 0


def test_a_pass_of_a_required_test_holds_until_its_sources_change(tmp_path):
    source = tmp_path / "csrc" / "cpu" / "decode.h"
    source.parent.mkdir(parents=True)
    source.write_text("old")
    for words in ("init", "add .", "-c user.name=a -c user.email=a@example.org commit -m first"):
        subprocess.run(["git", *words.split()], cwd=tmp_path, check=True, capture_output=True)
    test = "tests/codecs/test_bits.py::test_all"
    assert has_same_sources(tmp_path, test, "HEAD")
    assert not has_same_sources(tmp_path, test, "HEAD-dirty")
    source.write_text("new")
    assert not has_same_sources(tmp_path, test, "HEAD")
