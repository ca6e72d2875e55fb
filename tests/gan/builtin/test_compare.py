"""`dance compare`: methods from texts, plans, curves, resuming, the race, and what the report holds."""

from __future__ import annotations

import json
import math
import re
import signal
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("sklearn")

from processes import HANGS_S, wait_for

from dance import cli
from dance.base.charts import Curve
from dance.gan.builtin.compare.command import CompareConfig, plan_runs
from dance.gan.builtin.compare.curves import average_seeds, measure_cost_ratio
from dance.gan.builtin.compare.folder import DIVERGED_FILE, Finished, find_state, read_run
from dance.gan.builtin.compare.methods import parse_methods
from dance.gan.builtin.compare.report import write_report
from dance.gan.builtin.config import FlganConfig, RunConfig
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.launch.resolving import resolve
from dance.gan.builtin.run import train

SMALL = ["--simulate", "--rounds", "20", "--d-nodes", "2", "--evaluate-images", "100", "--batch-size", "8"]
SMALL += ["--evaluate-every", "10"]


def plan(*methods: str, named: tuple[str, ...] = (), **settings: Any) -> list[RunConfig]:
    config = CompareConfig(methods=methods, seeds=(0,), run=RunConfig(**settings))
    return [run for _, run in plan_runs(config, named)]


def test_a_method_has_settings_and_a_name() -> None:
    # A comma belongs to the value unless a setting's name follows it.
    text = "ac-gan:codecs.gossip=int8:block=256,rounding=stochastic,batch-size=4,label=A, B"
    [(label, run)] = plan_runs(CompareConfig(methods=(text,), seeds=(3,), run=RunConfig(rounds=7, out="x")))
    assert (label, run.codecs) == ("A, B", {"gossip": "int8:block=256,rounding=stochastic"})
    assert (run.batch_size, run.rounds, run.seed, run.out) == (4, 7, 3, "x/a-b/seed-3")


def test_settings_of_a_group_leave_its_others_alone() -> None:
    [run] = plan("fl-gan:flgan.epochs=3", flgan=FlganConfig(weights="fegan"))
    assert (run.flgan.epochs, run.flgan.weights) == (3, "fegan")


def test_every_setting_can_be_given_as_text() -> None:
    for name, value in flatten_settings(RunConfig().to_json()).items():
        if name not in ("algorithm", "seed", "simulate", "resume", "out", "data"):
            text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
            [method] = parse_methods([f"ac-gan:label=x,{name}={text}"])
            assert method.settings == {"algorithm": "ac-gan", name: value}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a-gan", "choose from ac-gan"),
        ("ac-gan:rouns=3", "did you mean 'rounds'"),
        ("ac-gan:rounds=many", "expected a whole number, got 'many'"),
        ("ac-gan:d_optimizer=adan", "choose from adam"),
        ("ac-gan:seed=3", "common to all"),
        ("ac-gan:r1=0,r1=1", "r1 is given twice"),
        ("ac-gan:beta1=nan", "expected a number >= 0.0, got nan"),
        ("methods.yaml", "as TOML or JSON"),
        ("none.toml", "No such file"),
    ],
)
def test_a_bad_method_names_value_and_remedy(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=re.escape(words)):
        parse_methods([text])


def test_methods_from_files(tmp_path: Path) -> None:
    tables = [{"algorithm": "fl-gan", "label": "two epochs", "flgan": {"epochs": 2}}, {"algorithm": "md-gan"}]
    (tmp_path / "m.json").write_text(json.dumps({"methods": tables}))
    two, md = parse_methods([str(tmp_path / "m.json")])
    assert (two, md.label) == (("two epochs", {"algorithm": "fl-gan", "flgan.epochs": 2}), "md-gan")
    text = '[[methods]]\nalgorithm = "fl-gan"\nlabel = "two epochs"\nflgan.epochs = 2\n'
    (tmp_path / "m.toml").write_text(text)
    assert parse_methods([str(tmp_path / "m.toml")]) == [two]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        (
            [{"algorithm": "ac-gan"}, {"algorithm": "fl-gan", "rounds": 2.7}],
            "method 2: rounds: expected a whole",
        ),
        ([{"algorithm": "ac-gan", "rounds": [5]}], "method 1: rounds: expected a whole number, got [5]"),
        (
            [{"algorithm": "ac-gan"}, {"algorithm": "ac-gan"}],
            "two methods are called 'ac-gan'; give one another name",
        ),
        (
            {"methods": [{"algorithm": "ac-gan"}], "seeds": [1, 2]},
            "'seeds' beside the list `methods` does nothing",
        ),
    ],
)
def test_a_bad_file_of_methods_names_method_and_value(tmp_path: Path, values: Any, words: str) -> None:
    (tmp_path / "m.json").write_text(json.dumps(values))
    with pytest.raises(ValueError, match=re.escape(words)):
        parse_methods([str(tmp_path / "m.json")])


def test_a_budget_of_bytes_lifts_the_rounds_of_what_sends_in_each() -> None:
    ac_gan, experts, alone = plan("ac-gan", "experts", "standalone", megabytes=3.0)
    assert experts.rounds == alone.rounds == RunConfig().rounds < ac_gan.rounds
    assert (ac_gan.megabytes, alone.megabytes) == (3.0, None)


def test_flags_count_at_their_defaults() -> None:
    [run] = plan("ac-gan", named=("rounds", "evaluate_every", "batch_size"), megabytes=3.0, model="painter")
    assert (run.rounds, run.evaluate_every, run.batch_size) == (2000, 500, 16)


def test_the_race_is_real_and_equal_for_all_until_flags_change_it() -> None:
    runs = plan()
    assert Counter(run.algorithm for run in runs) == {"ac-gan": 1, "md-gan": 2, "fl-gan": 2}
    assert [run.codec == "none" and not run.sectors for run in runs] == [False] * 3 + [True] * 2
    assert [run.acgan.pipeline for run in runs] == [True] + [False] * 4
    [(simulate, links, seconds, *_)] = {
        (run.simulate, run.links, run.virtual_seconds, run.partition, run.g_widths, run.batch_size)
        for run in runs
    }
    assert not simulate
    assert links
    assert seconds
    for run in plan(named=("partition",), rounds=9, g_learning_rate=0.5):
        assert (run.partition, run.rounds, run.virtual_seconds, run.g_learning_rate) == ("iid", 9, None, 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gaussians:conditional=true", "moments"])
def test_a_run_that_takes_its_classes_from_the_data_is_done_once(method: str, tmp_path: Path) -> None:
    small = {"simulate": True, "d_nodes": 2, "evaluate_images": 50, "evaluate_accuracy": "off"}
    [run] = plan(method, epsilon=10.0, out=str(tmp_path), **small)
    train(run)
    assert find_state(run) == "done"


def test_a_planned_painter_has_the_settings_that_its_run_will_save() -> None:
    for run in plan("experts", "ac-gan", "md-gan", "standalone", "gaussians", simulate=True, model="painter"):
        assert resolve(run).config == run


def test_a_setting_without_effect_in_its_method_is_named(caplog: pytest.LogCaptureFixture) -> None:
    plan("md-gan:flgan.epochs=2", "fl-gan:flgan.epochs=2", topology="ring")
    plan()
    [text] = caplog.messages
    assert text.startswith("warning: md-gan epochs=2: --flgan.epochs has no effect in md-gan")


def test_a_plan_goes_seed_by_seed() -> None:
    config = CompareConfig(methods=("ac-gan", "standalone"), seeds=(0, 5))
    order = [(label, run.seed) for label, run in plan_runs(config)]
    assert order == [("ac-gan", 0), ("standalone", 0), ("ac-gan", 5), ("standalone", 5)]
    with pytest.raises(ValueError, match="different seeds"):
        plan_runs(replace(config, seeds=(1, 1)))


def make_run(label: str, *points: tuple[float, float], **summary: Any) -> Finished:
    """A point has the megabytes, which are also twice the seconds, and the FID."""
    lines = [{"bytes_per_node": x * 1e6, "wall_s": x / 2, "fid": fid} for x, fid in points]
    return Finished(label, Path("x"), RunConfig(), summary, lines)


def test_a_curve_is_the_mean_where_all_seeds_are() -> None:
    runs = [make_run("a", (1, 10), (2, 6), (3, 4)), make_run("a", (2, 8), (4, 4), (5, math.nan))]
    curve = Curve(label="a", x=(2, 3), mean=(7, 5), low=(6, 4), high=(8, 6))
    assert average_seeds("a", runs, "bytes") == curve
    assert average_seeds("a", runs, "time") == replace(curve, x=(1, 1.5))
    apart = [make_run("a", (1, 10)), make_run("a", (2, 9))]
    assert average_seeds("a", apart, "bytes") == Curve(label="a", x=(1.5,), mean=(9.5,), low=(9,), high=(10,))


@pytest.mark.parametrize(("best_fid", "ratio"), [(12, 0.1), (8, 0.15), (4, 0.3), (3, math.inf)])
def test_a_ratio_sets_the_first_crossing_against_the_rivals_best_point(best_fid: float, ratio: float) -> None:
    curve = average_seeds("a", [make_run("a", (1, 10), (2, 6), (3, 4), (4, 9))], "bytes")
    rival = average_seeds("b", [make_run("b", (5, 20), (10, best_fid), (20, 15))], "bytes")
    assert measure_cost_ratio(curve, rival) == pytest.approx(ratio)


def test_the_report_has_means_and_ratios_and_names_whoever_wins(tmp_path: Path) -> None:
    runs = [
        make_run("a", (1, 200), (2, 100), fid=100.0, bytes_per_node=2e6),
        make_run("b", (3, 90), fid=90.0, bytes_per_node=3e6),
        make_run("c", (8, 155), fid=155.0, bytes_per_node=8e6),
        make_run("a", (1, 200), (2, 120), fid=120.0, bytes_per_node=2e6),
    ]
    write_report(runs, "", tmp_path)
    text = (tmp_path / "report.md").read_text(encoding="utf-8").replace("\\", "")
    assert "b ends with the lowest FID.\n" in text
    assert "| method | seeds | FID | MB per site | bytes | time |" in text
    assert "| a | 2 | 110.0 ± 14.1 | 2.00 |  |  |\n| b | 1 | 90.0 | 3.00 | never | never |" in text
    assert "| c | 1 | 155.0 | 8.00 | 0.19 | 0.19 |" in text  # 1.5 of 8
    write_report([runs[0], replace(runs[1], config=RunConfig(data="mnist"))], "", tmp_path)
    text = (tmp_path / "report.md").read_text(encoding="utf-8")
    assert "not comparable" in text
    assert "lowest" not in text


class _Page(HTMLParser):
    """Collects what the page would fetch, and whether its tags close."""

    VOID = frozenset({"meta", "img", "br"})

    def __init__(self) -> None:
        super().__init__()
        self.addresses: list[str] = []
        self.open: list[str] = []
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.addresses += [value or "" for name, value in attrs if name in ("src", "href", "srcset")]
        if tag not in self.VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag not in self.VOID:
            assert self.open.pop() == tag

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        pass

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def compared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("compare") / "out"
    words = ["compare", "--methods", "ac-gan", "md-gan:label=MD <&> GAN", "--seeds", "0", "1"]
    assert cli.main([*words, *SMALL, "--out", str(out)]) == 0
    return out


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.released
def test_the_report_is_whole_and_needs_no_network(compared: Path) -> None:
    text = (compared / "report.html").read_text(encoding="utf-8")
    page = _Page()
    page.feed(text)
    assert page.open == []
    kinds = Counter(address.partition(";base64,")[0] for address in page.addresses)
    assert kinds == {"data:image/png": 3}  # the chart, and the samples of each method
    assert not re.search(r"url\(|@import|https?://", text)
    for word in ("MD <&> GAN", "FID by bytes and by time", "dance compare"):
        assert word in page.text
    rows = json.loads((compared / "compare.json").read_text())
    assert [row["label"] for row in rows] == ["ac-gan", "MD <&> GAN"] * 2
    markdown = (compared / "report.md").read_text(encoding="utf-8")
    assert "| ac-gan | 2 |" in markdown
    for row in rows:
        assert (compared / row["folder"] / "samples.png").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_what_is_done_is_kept_and_more_rounds_go_on(compared: Path) -> None:
    stamps = {path: path.stat().st_mtime_ns for path in compared.glob("*/seed-*/summary.json")}
    assert len(stamps) == 4
    words = ["compare", "--methods", "ac-gan", "--seeds", "0", *SMALL, "--out", str(compared)]
    assert cli.main(words) == 0
    assert {path: path.stat().st_mtime_ns for path in stamps} == stamps
    words[words.index("20")] = "30"
    assert cli.main(words) == 0
    assert "after round 20, until 30" in (compared / "ac-gan/private/seed-0.log").read_text()
    config = read_run(compared / "ac-gan/seed-0").config
    assert [find_state(replace(config, rounds=rounds)) for rounds in (30, 40)] == ["done", "begun"]
    assert find_state(replace(config, r1=0.0)) == "new"


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_that_diverges_or_fails_spares_the_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    methods = ["ac-gan:g_optimizer=sgd,g_learning_rate=1e38,label=wild", "md-gan:batch_size=99999,label=big"]
    words = ["compare", "--methods", *methods, "fl-gan", "--seeds", "0", *SMALL, "--out", str(tmp_path)]
    assert cli.main(words) == 1
    assert re.search(r"big, seed 0: .*batch", capsys.readouterr().err)
    wild, sound = json.loads((tmp_path / "compare.json").read_text())
    assert "diverged" in wild["diverged"]
    assert (tmp_path / wild["folder"] / DIVERGED_FILE).exists()
    assert (sound["diverged"], sound["rounds"]) == (None, 20)


@pytest.mark.slow
@pytest.mark.processes
def test_ctrl_c_saves_the_race_and_the_next_call_goes_on(tmp_path: Path) -> None:
    words = ["compare", "--seeds", "0", "--jobs", "1", "--d-nodes", "2", "--partition", "iid"]
    words += ["--links", "10mbit", "--evaluate-images", "50", "--out", str(tmp_path)]
    command = [sys.executable, "-m", "dance", *words, "--virtual-seconds", "9999"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    metrics = tmp_path / "ac-gan/seed-0/metrics.jsonl"
    wait_for(lambda: metrics.exists() and bool(metrics.read_text()), process)
    process.send_signal(signal.SIGINT)
    text, _ = process.communicate(timeout=HANGS_S)
    assert process.returncode == 130, text
    assert "5 of 5 runs are left; the same command resumes" in text
    [stopped] = json.loads((tmp_path / "compare.json").read_text())
    assert stopped["interrupted"]
    rounds = stopped["rounds"] + 2
    assert cli.main([*words, "--rounds", str(rounds), "--evaluate-at", "1"]) == 0
    assert f"after round {stopped['rounds']}," in (tmp_path / "ac-gan/private/seed-0.log").read_text()
    rows = json.loads((tmp_path / "compare.json").read_text())
    assert [row["rounds"] for row in rows] == [rounds] * 5
