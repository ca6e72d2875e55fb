"""Whole runs: their files, resumption, a script's process group, Ctrl-C."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.multiprocessing as mp
from processes import HANGS_S, wait_for

from dance.base.launch import launch
from dance.errors import DanceError
from dance.gan import AcganConfig, FlganConfig, GossipganConfig, RunConfig, run
from dance.gan.builtin.output import checkpoint
from dance.gan.builtin.run import train

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("one_thread"), pytest.mark.slow]
TINY = RunConfig(
    layout="model-parallel",
    d_nodes=2,
    batch_size=100,  # of 898 images: an epoch is 8 rounds
    latent=6,
    g_widths=(9,),
    d_widths=(8,),
    rounds=6,
    evaluate_images=200,
    simulate=True,
)
ALGORITHMS = ("ac-gan", "md-gan", "fl-gan", "gossip-gan", "standalone")
# Switches after the third of its exchanges, whatever it measures.
SWITCHING = replace(
    TINY, layout="adaptive", acgan=AcganConfig(sync_period=3, switch_above=-1e9, switch_after=9)
)
LAYOUTS = {
    "data-parallel": replace(TINY, layout="data-parallel", acgan=AcganConfig(sync_period=4)),
    "adaptive": SWITCHING,
    "ring": replace(TINY, topology="ring", d_nodes=3),
    "fegan": replace(TINY, algorithm="fl-gan", codec="int4", flgan=FlganConfig(weights="fegan", period=4)),
    "gossip": replace(
        TINY, algorithm="gossip-gan", gossipgan=GossipganConfig(period=4), codecs={"model": "int8"}
    ),
}


@pytest.fixture(autouse=True)
def _cache(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DANCE_CACHE", str(tmp_path_factory.getbasetemp() / "cache"))


def assert_equal_generators(first: Path, second: Path) -> None:
    """After some rounds a generator depends on all of every node's state."""
    one, other = (checkpoint.load(checkpoint.find(out, 0), 0).tensors for out in (first, second))
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def lines(out: Path) -> list[dict[str, Any]]:
    """metrics.jsonl without the times."""
    timed = ("wall_s", "virtual_s", "link_rate_mbps")
    read = [json.loads(text) for text in (out / "metrics.jsonl").read_text().splitlines()]
    return [{key: value for key, value in line.items() if key not in timed} for line in read]


def test_a_run_leaves_its_files(tmp_path: Path) -> None:
    result = run(replace(TINY, out=str(tmp_path), evaluate_every=3, checkpoint_every=3))
    assert not result.interrupted
    assert result.rounds == 6
    assert result.raw_bytes > result.bytes_sent > 0
    assert result.score is not None
    assert result.fid is not None
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary == json.loads(json.dumps(result.summary))
    for key in ("algorithm", "data", "nodes", "rounds", "seconds", "codecs", "fid", "score"):
        assert summary[key] is not None
    assert isinstance(summary["bytes_sent"], int)
    assert isinstance(summary["raw_bytes"], int)
    assert len(summary["class_histogram"]) == 10
    assert summary["bytes_sent"] == sum(summary["bytes_sent_by_kind"].values())
    assert summary["codecs"].keys() == summary["bytes_sent_by_kind"].keys() == {"feedback", "gossip", "image"}
    assert RunConfig.from_json(json.loads((tmp_path / "config.json").read_text())).out == str(tmp_path)
    assert [line["round"] for line in lines(tmp_path)] == [3, 6]
    assert lines(tmp_path)[-1]["bytes_sent"] == summary["bytes_sent"]
    pictures = ["samples.png", "curves.png", "latest.png", "interpolation.png"]
    for name in (*pictures, "pictures/round-00000003.png", "pictures/round-00000006.png"):
        assert (tmp_path / name).read_bytes().startswith(b"\x89PNG")
    # A D-Node sends and receives all there is, but for what goes between others: with a hub, nothing.
    assert summary["bytes_per_node"] == summary["bytes_sent"] / 2


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_40_rounds_are_20_and_20_resumed(algorithm: Any, tmp_path: Path) -> None:
    config = replace(TINY, algorithm=algorithm, rounds=40, evaluate_every=10, checkpoint_every=20)
    train(replace(config, out=str(tmp_path / "whole")))
    train(replace(config, out=str(tmp_path / "split"), rounds=20))
    train(RunConfig(resume=str(tmp_path / "split"), rounds=40))
    assert_equal_generators(tmp_path / "whole", tmp_path / "split")
    # The line after round 20 may differ: where nodes average whole GANs, a run ends with one more average.
    assert lines(tmp_path / "whole")[2:] == lines(tmp_path / "split")[2:]
    assert (tmp_path / "whole/samples.png").read_bytes() == (tmp_path / "split/samples.png").read_bytes()


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.sampled(2)
def test_20_rounds_are_8_and_12_resumed_in_every_layout(layout: str, tmp_path: Path) -> None:
    config = replace(LAYOUTS[layout], rounds=20)
    whole = train(replace(config, out=str(tmp_path / "whole")))
    train(replace(config, out=str(tmp_path / "split"), rounds=8))
    train(RunConfig(resume=str(tmp_path / "split"), rounds=20))
    assert_equal_generators(tmp_path / "whole", tmp_path / "split")
    line, resumed_line = (lines(tmp_path / name)[-1] for name in ("whole", "split"))
    assert resumed_line.pop("skew", 0) == pytest.approx(line.pop("skew", 0))  # Its sums are saved as float32.
    assert resumed_line == line
    assert whole.summary.get("switched") == (9 if "adaptive" in layout else None)


def test_a_moved_run_goes_on_where_it_is_now(tmp_path: Path) -> None:
    run(replace(TINY, out=str(tmp_path / "before"), rounds=2))
    (tmp_path / "before").rename(tmp_path / "after")
    (tmp_path / "after/config.json").unlink()
    assert run(RunConfig(resume=str(tmp_path / "after"), rounds=4)).folder == tmp_path / "after"
    assert json.loads((tmp_path / "after" / "summary.json").read_text())["rounds"] == 4
    assert not (tmp_path / "before").exists()


def test_a_run_resumed_at_its_end_writes_the_same_files(tmp_path: Path) -> None:
    run(replace(TINY, out=str(tmp_path), rounds=2))
    before = {
        name: (tmp_path / name).read_bytes() for name in ("metrics.jsonl", "summary.json", "samples.png")
    }
    run(RunConfig(resume=str(tmp_path), rounds=2))
    assert {name: (tmp_path / name).read_bytes() for name in before} == before


def test_a_run_resumes_only_whole(tmp_path: Path) -> None:
    train(replace(TINY, out=str(tmp_path / "run"), rounds=2))
    for part in ("best", "checkpoints", "checkpoints/round-00000002"):
        with pytest.raises(ValueError, match="only a part of a run"):
            train(RunConfig(resume=str(tmp_path / "run" / part)))


def test_a_damaged_config_is_named(tmp_path: Path) -> None:
    run(replace(TINY, out=str(tmp_path), rounds=2))
    (tmp_path / "config.json").write_text('{"rounds": ')
    with pytest.raises(ValueError, match=r"config.json: cannot be read as JSON"):
        run(RunConfig(resume=str(tmp_path)))


def test_a_resumed_run_refuses_what_it_cannot_change(tmp_path: Path) -> None:
    run(replace(TINY, out=str(tmp_path), rounds=2))
    with pytest.raises(ValueError, match=r"seed is 0 .*got 5"):
        run(RunConfig(resume=str(tmp_path), seed=5))


# ---- real processes ----------------------------------------------------------------------------------------


def _train_in_own_group(rank: int, port: int, folder: str) -> None:
    os.environ.update(RANK=str(rank), WORLD_SIZE="3", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    torch.distributed.init_process_group("gloo")
    for algorithm in ("md-gan", "experts"):
        result = train(replace(TINY, algorithm=algorithm, simulate=False, out=f"{folder}/{algorithm}-{rank}"))
        assert (result.rounds, result.interrupted, bool(result.summary)) == (6, False, rank == 0)
    torch.distributed.destroy_process_group()


def test_a_script_trains_several_runs_in_its_own_process_group(tmp_path: Path) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    mp.spawn(_train_in_own_group, args=(port, str(tmp_path)), nprocs=3)
    simulated = train(replace(TINY, algorithm="experts", out=str(tmp_path / "simulated")))
    assert_equal_generators(tmp_path / "experts-0", simulated.folder)
    assert lines(tmp_path / "experts-0") == lines(simulated.folder)
    [line] = lines(tmp_path / "md-gan-0")
    sent = json.loads((tmp_path / "md-gan-2" / "sent-2.json").read_text())["2"]
    assert line["bytes_sent_by_node"]["2"]["feedback"] == sent["feedback"]["bytes"] > 6 * 100 * 64 * 4


def test_a_failed_process_is_named_and_leaves_no_trace_in_the_environment() -> None:
    before = dict(os.environ), signal.getsignal(signal.SIGINT)
    with pytest.raises(DanceError, match=r"node [01] of 2 failed with exit code [12];"):
        launch("json.tool", ["no-such-file"], num_processes=2)
    after = {name: value for name, value in os.environ.items() if not name.startswith("TORCHELASTIC")}
    assert (after, signal.getsignal(signal.SIGINT)) == before


@pytest.mark.parametrize("algorithm", ["ac-gan", "experts", "fl-gan", "gossip-gan"])
@pytest.mark.sampled(1)
def test_ctrl_c_leaves_a_run_that_resumes_with_equal_bits(algorithm: str, tmp_path: Path) -> None:
    """`dance train` in processes of its own, stopped by SIGINT: exit code 130, all files, and resumable."""
    out = tmp_path / "stopped"
    arguments = [
        "--d-nodes",
        "2",
        "--batch-size",
        "100",
        "--latent",
        "6",
        "--g-widths",
        "9",
        "--d-widths",
        "8",
    ]
    arguments += ["--algorithm", algorithm]
    arguments += ["--evaluate-images", "200", "--evaluate-every", "10", "--checkpoint-every", "0"]
    command = [sys.executable, "-m", "dance", "train", *arguments, "--rounds", "100000", "--out", str(out)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        wait_for((out / "metrics.jsonl").exists, process)
        process.send_signal(signal.SIGINT)
        printed, _ = process.communicate(timeout=HANGS_S)
    assert process.returncode == 130, printed
    assert "Traceback" not in printed, printed
    summary = json.loads((out / "summary.json").read_text())
    assert summary["interrupted"] is True
    assert (out / "samples.png").exists()
    assert (out / "curves.png").exists()
    rounds = summary["rounds"] + 25  # Experts may be two evaluations apart.
    train(RunConfig(resume=str(out), rounds=rounds))
    saved = RunConfig.from_json(json.loads((out / "config.json").read_text()))
    whole = train(replace(saved, resume=None, out=str(tmp_path / "whole")))
    assert_equal_generators(out, whole.folder)
