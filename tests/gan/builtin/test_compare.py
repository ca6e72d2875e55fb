"""`dance compare`: methods from texts, plans, resuming, figures at equal bytes, and what the report holds."""

from __future__ import annotations

import itertools
import json
import re
import signal
import subprocess
import sys
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from typing import Any
from urllib.request import urlopen
from xml.etree import ElementTree

import numpy as np
import pytest
import tiny_dino
import torch
import torch.nn.functional as F  # noqa: N812 - its usual name

pytest.importorskip("torch")
pytest.importorskip("sklearn")

from processes import HANGS_S, wait_for

from dance import cli
from dance.base import charts
from dance.data import load
from dance.gan.builtin.compare.command import CompareConfig, label_runs, plan_comparison
from dance.gan.builtin.compare.contents import build_contents
from dance.gan.builtin.compare.curves import (
    MEGABYTES,
    ROUNDS,
    WALL,
    choose_budgets,
    curves_of,
    extract_points,
    metric_at_budget,
)
from dance.gan.builtin.compare.folder import Finished, mark_diverged, read_run, state_of
from dance.gan.builtin.compare.plan import PlannedRun, geometric_rounds, parse_methods, plan
from dance.gan.builtin.compare.references import as_webp
from dance.gan.builtin.compare.report import find_codec_spans
from dance.gan.builtin.compare.running import Ended, execute, train_to_end
from dance.gan.builtin.config import RunConfig
from dance.gan.builtin.config.named_settings import flatten_settings
from dance.gan.builtin.run import train
from dance.gan.builtin.launch.resolving import resolve

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SMALL = ["--simulate", "--rounds", "20", "--d-nodes", "2", "--evaluate-images", "100", "--batch-size", "8"]
SMALL.append("--no-rivals")


def test_a_method_has_settings_and_a_name() -> None:
    (method,) = parse_methods(["ac-gan:codecs.gossip=int8:block=256,rounding=stochastic,r1=0,label=A, B"])
    # A comma belongs to the value unless a setting's name follows it.
    assert method.changes == {"codecs.gossip": "int8:block=256,rounding=stochastic", "r1": 0.0}
    assert method.label == "A, B"
    assert method.slug == "a-b"
    config = method.config(RunConfig(rounds=7), seed=3, out="x")
    assert (config.r1, config.rounds, config.seed, config.out) == (0.0, 7, 3, "x")


def test_settings_of_a_group_leave_its_others_alone() -> None:
    (method,) = parse_methods(["fl-gan:flgan.epochs=3"])
    base = RunConfig(flgan=replace(RunConfig().flgan, deltas=True))
    config = method.config(base, seed=0, out="x")
    assert (config.flgan.epochs, config.flgan.deltas) == (3, True)


def test_every_setting_can_be_given_as_text() -> None:
    for name, value in flatten_settings(RunConfig().to_json()).items():
        if name in ("algorithm", "seed", "simulate", "resume", "out", "data"):
            continue
        text = " ".join(map(str, value)) if isinstance(value, list) else str(value)
        (method,) = parse_methods([f"ac-gan:{name}={text},label=x"])
        assert flatten_settings(method.config(RunConfig(), seed=0, out="").to_json())[name] == value, name
    (method,) = parse_methods(["fl-gan:codecs.model=topk:ratio=0.1,values=int8,codecs.average=int4"])
    config = method.config(RunConfig(codecs={"average": "int8"}), seed=0, out="")
    assert config.codecs == {"model": "topk:ratio=0.1,values=int8", "average": "int4"}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a-gan", "choose from ac-gan"),
        ("ac-gan:rouns=3", "did you mean 'rounds'"),
        ("ac-gan:rounds=many", "expected a whole number, got 'many'"),
        ("ac-gan:d_optimizer=adan", "block-adam"),
        ("ac-gan:seed=3", "common to all"),
        ("ac-gan:r1=0,r1=1", "r1 is given twice"),
        ("ac-gan:beta1=nan", "expected a number, got 'nan'"),
        ("methods.yaml", "as TOML or JSON"),
        ("none.toml", "does not exist"),
    ],
)
def test_a_bad_method_names_value_and_remedy(text: str, words: str) -> None:
    with pytest.raises(ValueError, match=re.escape(words)):
        parse_methods([text])


def test_methods_from_files(tmp_path: Path) -> None:
    tables = [{"algorithm": "fl-gan", "label": "two epochs", "flgan": {"epochs": 2}}, {"algorithm": "md-gan"}]
    (tmp_path / "m.json").write_text(json.dumps({"methods": tables}))
    two, md = parse_methods([str(tmp_path / "m.json")])
    assert (two.label, two.changes, md.label) == ("two epochs", {"flgan.epochs": 2}, "md-gan")
    text = '[[methods]]\nalgorithm = "fl-gan"\nlabel = "two epochs"\nflgan.epochs = 2\n'
    (tmp_path / "m.toml").write_text(text)
    assert parse_methods([str(tmp_path / "m.toml")]) == [two]


@pytest.mark.parametrize(
    ("values", "words"),
    [
        (
            [{"algorithm": "ac-gan"}, {"algorithm": "fl-gan", "rounds": 2.7}],
            "method 2': rounds: expected a whole",
        ),
        ([{"algorithm": "ac-gan", "rounds": [5]}], "method 1': rounds: expected a whole number, got [5]"),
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


def test_a_budget_of_bytes_limits_what_sends_nothing_between_rounds() -> None:
    planned = plan_comparison(CompareConfig(seeds=(0,), run=RunConfig(simulate=True, megabytes=3.0)))
    rounds = {run.config.algorithm: run.config.rounds for run in planned}
    assert rounds.keys() == {"experts", "ac-gan", "md-gan", "fl-gan", "standalone", "gaussians"}
    assert rounds["gaussians"] == 1
    assert rounds["experts"] == rounds["standalone"] == RunConfig().rounds < rounds["ac-gan"]


def test_flags_count_at_their_defaults_and_when_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    planned: list[PlannedRun] = []

    def stop(runs: list[PlannedRun], **_: Any) -> None:
        planned.extend(runs)
        raise KeyboardInterrupt

    monkeypatch.setattr("dance.gan.builtin.compare.command.lock_folder", lambda *_: nullcontext())
    monkeypatch.setattr("dance.gan.builtin.compare.command.execute", stop)
    words = "compare --simulate --methods ac-gan --megabytes 3 --rounds 2000 --evaluate-every 500"
    assert cli.main([*words.split(), "--codecs", "image=int8", "--codecs", "feedback=int8"]) == 130
    config = planned[0].config
    assert (config.rounds, config.evaluate_every) == (2000, 500)
    assert config.codecs == {"image": "int8", "feedback": "int8"}


@pytest.mark.parametrize("method", ["gaussians:conditional=true", "moments"])
def test_a_run_that_takes_its_classes_from_the_data_is_done_once(method: str, tmp_path: Path) -> None:
    base = RunConfig(simulate=True, d_nodes=2, epsilon=10.0, evaluate_images=50, evaluate_accuracy="off")
    (one,) = plan(parse_methods([method]), (0,), base, tmp_path)
    train(one.config)
    assert state_of(one.folder, one.config) == "done"


def test_a_planned_painter_has_the_settings_that_its_run_will_save() -> None:
    methods = parse_methods(["experts", "ac-gan", "md-gan", "standalone", "gaussians"])
    for one in plan(methods, (0,), RunConfig(simulate=True, model="painter"), Path("o")):
        assert resolve(one.config).config == one.config


def test_settings_at_their_defaults_replace_those_of_the_painter(tmp_path: Path) -> None:
    np.save(file := tmp_path / "a.npy", np.random.default_rng(0).integers(0, 256, (32, 28, 28), np.uint8))
    base = RunConfig(simulate=True, model="painter", d_nodes=2, data=str(file), out=str(tmp_path))
    methods = "ac-gan:layout=adaptive", "gaussians:evaluate_images=50"
    first, quick, _ = plan_comparison(CompareConfig(methods=methods, seeds=(0,), run=base), {"batch_size"})
    assert (first.config.layout, first.config.batch_size) == ("adaptive", base.batch_size)
    assert train_to_end(quick.config) == "done"
    assert read_run(quick.folder).config.batch_size == base.batch_size
    assert state_of(quick.folder, replace(quick.config, megabytes=0.01)) == "changed"


def test_a_setting_without_effect_in_its_method_is_named(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("dance.gan.builtin.compare.command.lock_folder", lambda *_: nullcontext())
    monkeypatch.setattr("dance.gan.builtin.compare.command.execute", lambda *_, **__: Ended())
    monkeypatch.setattr("dance.gan.builtin.compare.command.state_of", lambda *_: "new")
    words = "compare --simulate --mdgan.swap-epochs 2 --methods md-gan:flgan.epochs=2 fl-gan:flgan.epochs=2"
    assert cli.main(words.split()) == 0
    (text,) = caplog.messages
    assert text.startswith("warning: md-gan epochs=2: --flgan.epochs has no effect in md-gan")


def test_a_plan_goes_seed_by_seed() -> None:
    methods = parse_methods(["ac-gan", "standalone"])
    planned = plan(methods, (0, 5), RunConfig(simulate=True, megabytes=3.0), Path("o"))
    assert [(run.method.label, run.seed) for run in planned] == [
        ("ac-gan", 0), ("standalone", 0), ("ac-gan", 5), ("standalone", 5)
    ]  # fmt: skip
    assert len({run.folder for run in planned}) == 4
    # What sends nothing is limited by rounds alone.
    assert [run.config.megabytes for run in planned[:2]] == [3.0, None]
    with pytest.raises(ValueError, match="different seeds"):
        plan(methods, (1, 1), RunConfig(), Path("o"))


def test_rounds_at_growing_distances() -> None:
    rounds = geometric_rounds(2500)
    assert rounds[-1] == 2500
    steps = [b - a for a, b in itertools.pairwise(rounds)]
    assert all(step >= 1 for step in steps)
    assert steps[:-2] == sorted(steps[:-2])
    assert len(rounds) < 25
    assert geometric_rounds(1) == (1,)


def _run(label: str, seed: int, lines: list[dict[str, Any]], **summary: Any) -> Finished:
    config = RunConfig(simulate=True, seed=seed)
    return Finished(
        label=label, seed=seed, folder=Path("x"), config=config, summary=summary, lines=tuple(lines)
    )


def _line(round_index: int, megabytes: float, fid: float) -> dict[str, Any]:
    return {"round": round_index, "bytes_per_node": megabytes * 1e6, "fid": fid}


def test_figures_at_equal_bytes_are_of_what_had_been_paid_for() -> None:
    lines = [_line(0, 0.0, 900.0), _line(1, 4.0, 300.0), _line(2, 5.1, 200.0), _line(3, 8.0, 100.0)]
    assert (
        metric_at_budget(lines, "fid", MEGABYTES, 3.0) is None
    )  # nothing was evaluated that had cost a byte
    assert metric_at_budget(lines, "fid", MEGABYTES, 4.5) == 300.0
    assert metric_at_budget(lines, "fid", MEGABYTES, 5.0) == 200.0  # 2 % more still counts
    assert metric_at_budget(lines, "fid", MEGABYTES, 9.0) == 100.0
    assert metric_at_budget(lines, "fid", MEGABYTES, 11.0) is None  # it never came near 11 MB


def test_a_curve_is_the_mean_where_all_seeds_are() -> None:
    first = [_line(0, 1.0, 10.0), _line(1, 2.0, 6.0), _line(2, 3.0, 4.0)]
    second = [_line(0, 2.0, 8.0), _line(1, 4.0, 4.0)]
    runs = [_run("a", 0, first), _run("a", 1, second), _run("b", 0, first)]
    curve, alone = curves_of(runs, "fid", MEGABYTES)
    assert curve.x == (2.0, 3.0)
    assert curve.mean == (7.0, 5.0)  # (6 + 8) / 2, (4 + 6) / 2
    assert (curve.low, curve.high) == ((6.0, 4.0), (8.0, 6.0))
    assert alone.mean == (10.0, 6.0, 4.0)
    assert extract_points(runs[0].lines, "fid", ROUNDS) == [(0.0, 10.0), (1.0, 6.0), (2.0, 4.0)]
    assert choose_budgets(runs, MEGABYTES) == [1.0, 2.0]  # 3 MB: the second method's end


def test_seeds_evaluated_at_other_seconds_make_a_curve_over_their_common_time() -> None:
    def line(seconds: float, fid: float) -> dict[str, Any]:
        return {"wall_s": seconds, "fid": fid}

    slow = [line(1.0, 10.0), line(5.0, 6.0), line(9.0, 2.0)]  # 11 - s
    fast = [line(2.0, 9.0), line(4.0, 7.0), line(6.0, 5.0), line(7.0, 4.0)]  # 11 - s too
    (curve,) = curves_of([_run("a", 0, slow), _run("a", 1, fast)], "fid", WALL)
    assert (curve.x[0], curve.x[-1]) == (2.0, 7.0)
    assert len(curve.x) >= 4
    for values in (curve.mean, curve.low, curve.high):
        assert values == pytest.approx([11.0 - x for x in curve.x])
    # One evaluation each: one point, at the mean of both.
    (dot,) = curves_of([_run("a", 0, slow[:1]), _run("a", 1, fast[:1])], "fid", WALL)
    assert (dot.x, dot.mean, dot.low, dot.high) == ((1.5,), (9.5,), (9.0,), (10.0,))


def test_the_table_has_mean_spread_and_the_best() -> None:
    runs = [
        _run("a", 0, [], fid=100.0, score=2.0, bytes_per_node=2e6, rounds=5),
        _run("a", 1, [], fid=120.0, score=2.0, bytes_per_node=2e6, rounds=5),
        _run("b", 0, [], fid=90.0, score=1.0, bytes_per_node=2e6, rounds=5),
        _run("b", 1, [], fid=90.0, score=1.0, bytes_per_node=3e6, rounds=5),
    ]
    results = build_contents(runs, "").results
    names = [column.rstrip(" ↓↑") for column in results.columns]
    a, b = (dict(zip(names, cells, strict=True)) for cells in results.rows.values())
    assert (a["FID"], b["FID"]) == (("110 ± 14", False), ("90", True))
    assert (a["score"], b["score"]) == (("2.00", True), ("1.00", False))
    assert (a["bytes per D-Node"], b["bytes per D-Node"]) == (("2.00 MB", True), ("2.50 ± 0.71 MB", False))
    assert "classes" not in names  # not measured


def test_codecs_over_time_are_stretches() -> None:
    lines = [
        {"round": 10, "codecs": {"gossip": "sign"}},
        {"round": 20, "codecs": {"gossip": "sign", "image": "int8"}},
        {"round": 30, "codecs": {"gossip": "int8", "image": "int8"}},
    ]
    assert find_codec_spans(lines) == {
        "gossip": [(0.0, 20.0, "sign"), (20.0, 30.0, "int8")],
        "image": [(10.0, 30.0, "int8")],
    }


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


def test_the_report_is_whole_and_needs_no_network(compared: Path) -> None:
    text = (compared / "report.html").read_text(encoding="utf-8")
    page = _Page()
    page.feed(text)
    assert page.open == []
    kinds = Counter(address.partition(";base64,")[0] for address in page.addresses)
    assert kinds.keys() == {"data:image/png", "data:image/svg+xml"}
    assert kinds["data:image/png"] == 2  # a grid of samples each
    assert not re.search(r"url\(|@import|https?://", text)
    for word in ("MD <&> GAN", "FID at equal bytes", "Classes drawn", "Codecs over time", "dance compare"):
        assert word in page.text
    rows = json.loads((compared / "compare.json").read_text())
    assert [row["label"] for row in rows] == ["ac-gan", "ac-gan", *["MD <&> GAN"] * 2]
    markdown = (compared / "report.md").read_text(encoding="utf-8")
    assert "| ac-gan | 2 |" in markdown
    for row in rows:
        assert (compared / row["folder"] / "samples.png").exists()


def test_what_is_done_is_kept_and_more_rounds_go_on(
    compared: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stamps = {path: path.stat().st_mtime_ns for path in compared.glob("*/seed-*/summary.json")}
    assert len(stamps) == 4
    words = ["compare", "--methods", "ac-gan", "--seeds", "0", "1", *SMALL, "--out", str(compared)]
    assert cli.main(words) == 0
    assert "2 of 2 runs are done already" in capsys.readouterr().out
    assert {path: path.stat().st_mtime_ns for path in stamps} == stamps
    folder = compared / "ac-gan" / "seed-0"
    words[words.index("20")] = "30"
    words.remove("1")
    assert cli.main(words) == 0
    assert "after round 20, until 30" in capsys.readouterr().out
    assert read_run(folder).summary["rounds"] == 30
    config = read_run(folder).config
    assert state_of(folder, config) == "done"
    assert state_of(folder, replace(config, rounds=40)) == "begun"
    assert state_of(folder, replace(config, r1=0.0)) == "changed"
    mark_diverged(folder, "NaN")
    assert state_of(folder, config) == "diverged"


def test_finished_folders_side_by_side(
    compared: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folders = [str(path) for path in sorted(compared.glob("*/seed-1"))]
    assert cli.main(["compare", *folders, "--out", str(tmp_path / "side")]) == 0
    assert "md-gan" in capsys.readouterr().out
    rows = json.loads((tmp_path / "side" / "compare.json").read_text())
    assert sorted(row["label"] for row in rows) == ["ac-gan", "md-gan"]


@pytest.mark.exhaustive
def test_a_table_has_the_rivals_and_on_request_the_scores_of_dinov2(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers")
    tiny_dino.write(tmp_path)
    monkeypatch.setenv("DANCE_PRETRAINED", str(tmp_path))
    words = ["compare", "--methods", "md-gan", "--seeds", "0", *SMALL[:-1], "--judge"]
    assert cli.main([*words, "--out", str(tmp_path / "out")]) == 0
    lines = (tmp_path / "out" / "report.md").read_text(encoding="utf-8").split("\n\n")[3].splitlines()
    head, _, *cells = ([cell.strip("* ") for cell in line.split("|")[1:-1]] for line in lines)
    rows = {row[0]: dict(zip(head, row, strict=True)) for row in cells}
    assert [*rows] == ["md-gan", "gaussians", "each alone", "real images as WebP", "real images"]
    assert float(rows["gaussians"]["DINOv2 KID ↓"]) < float(rows["md-gan"]["DINOv2 KID ↓"])
    assert float(rows["real images as WebP"]["copies"]) > 0.5 > float(rows["gaussians"]["copies"])


@pytest.mark.parametrize(
    ("method", "settings", "added"),
    [
        ("ac-gan", {"conditional": True}, ["gaussians"]),
        ("gaussians:label=mine", {}, ["each alone"]),
        ("moments", {"data": "scans", "partition": "folders"}, []),
    ],
)
def test_rivals_are_added_where_they_can_run(method: str, settings: dict[str, Any], added: list[str]) -> None:
    planned = plan_comparison(CompareConfig(methods=(method,), seeds=(0,), run=RunConfig(**settings)))
    assert [one.method.label for one in planned[1:]] == added


@pytest.mark.parametrize("channels", [1, 3])
def test_webp_holds_the_first_images_within_its_bytes(channels: int) -> None:
    images = F.interpolate(load("digits").images, size=(24, 16), mode="bilinear").expand(-1, channels, -1, -1)
    arrived, size = as_webp(images, 10_000)
    assert 8000 < size <= 10_000
    assert torch.equal(
        torch.cdist(arrived.flatten(1), images.flatten(1)).argmin(1), torch.arange(len(arrived))
    )


def test_one_algorithm_with_two_settings_is_two_methods(compared: Path) -> None:
    run = read_run(compared / "ac-gan" / "seed-0")
    runs = [
        replace(run, folder=Path(f"o/{name}/seed-0"), config=replace(run.config, r1=r1))
        for name, r1 in (("a", 0.5), ("b", 0.0))
    ]
    assert [each.label for each in label_runs(runs)] == ["ac-gan (a/seed-0)", "ac-gan (b/seed-0)"]
    worse = {**run.summary, "fid": 2 * run.summary["fid"]}
    other = replace(runs[1], label="b", config=replace(run.config, data="mine"), summary=worse)
    unlike = build_contents([runs[0], other], "")
    assert "different data" in unlike.lead
    assert not any(best for cells in unlike.results.rows.values() for _, best in cells)
    assert "data" not in dict(unlike.settings)
    assert "data mine" in dict(unlike.settings)["b"]
    again = replace(runs[0], seed=1, config=replace(runs[0].config, seed=1), folder=Path("o/a/seed-1"))
    assert len({each.label for each in label_runs([*runs, again])}) == 2
    longer = replace(runs[1], config=replace(runs[0].config, rounds=5000))
    assert [each.label for each in label_runs([runs[0], longer])] == [
        "ac-gan (a/seed-0)",
        "ac-gan (b/seed-0)",
    ]


def test_a_budget_in_bytes_ends_a_run(tmp_path: Path) -> None:
    out = tmp_path / "out"
    words = ["compare", "--methods", "ac-gan", "--seeds", "0", "--simulate", "--d-nodes", "2", "--no-rivals"]
    words += [
        "--layout",
        "model-parallel",
        "--megabytes",
        "0.8",
        "--evaluate-megabytes",
        "0.4",
        "--evaluate-images",
        "100",
    ]
    assert cli.main([*words, "--batch-size", "8", "--out", str(out)]) == 0
    run = read_run(out / "ac-gan" / "seed-0")
    rounds, spent = run.summary["rounds"], run.summary["bytes_per_node"] / 1e6
    assert 0.8 <= spent < 0.8 + 10 * spent / rounds  # asked every 10 rounds
    assert any(0.4 <= line["bytes_per_node"] / 1e6 < 0.4 + spent / rounds for line in run.lines)
    assert state_of(out / "ac-gan" / "seed-0", run.config) == "done"


@pytest.mark.exhaustive
def test_runs_of_one_method_and_seed_side_by_side_each_have_their_own_settings(tmp_path: Path) -> None:
    (method,) = parse_methods(["standalone"])
    base = RunConfig(simulate=True, batch_size=8, evaluate_images=100, evaluate_every=0)
    runs = [
        PlannedRun(
            method=method,
            seed=0,
            config=method.config(replace(base, rounds=rounds), seed=0, out=str(tmp_path / str(rounds))),
        )
        for rounds in (3, 4)
    ]
    assert execute(runs, jobs=2).failures == {}
    assert [read_run(one.folder).summary["rounds"] for one in runs] == [3, 4]


@pytest.mark.exhaustive
def test_ctrl_c_and_the_next_call_goes_on(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "out"
    words = ["compare", "--methods", "ac-gan", "--seeds", "0", "1", "--jobs", "2", *SMALL, "--out", str(out)]
    words[words.index("20")] = "100000"
    words += ["--evaluate-at", "2"]  # else the first one is after 1,500 rounds
    process = subprocess.Popen(
        [sys.executable, "-m", "dance", *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    wait_for(lambda: len(list(out.glob("*/seed-*/metrics.jsonl"))) == 2, process)
    process.send_signal(signal.SIGINT)  # to the parent alone, as `kill -INT` does
    text, _ = process.communicate(timeout=HANGS_S)
    assert process.returncode == 130, text
    assert "the same command resumes" in text
    before = {seed: read_run(out / "ac-gan" / f"seed-{seed}").summary["rounds"] for seed in (0, 1)}
    words[words.index("100000")] = str(max(before.values()) + 10)
    words[words.index("--jobs") + 1] = "1"  # in this process
    assert cli.main(words) == 0
    assert capsys.readouterr().out.count("resuming") == 2
    after = [read_run(out / "ac-gan" / f"seed-{seed}").summary["rounds"] for seed in (0, 1)]
    assert after == [max(before.values()) + 10] * 2


def test_classes_stand_below_their_bars_by_name(tmp_path: Path) -> None:
    names = tuple(f"<b>{number}" * 9 for number in range(10))
    config = replace(RunConfig(), rounds=1, d_nodes=2, simulate=True, evaluate_images=64, out=str(tmp_path))
    summary = train(config, data=replace(load("digits"), class_names=names)).summary
    assert summary["class_names"] == [*names]
    url = charts.draw_shares(summary["class_histogram"], 0, summary["class_names"])
    texts = list(ElementTree.parse(urlopen(url)).getroot().itertext())
    assert [text for text in texts if text.startswith("<b>")] == [name[:12] for name in names]
