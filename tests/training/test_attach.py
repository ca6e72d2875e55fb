"""`dance.attach`, and its report of whether the other machines pay."""

import contextlib
import io
import re

import pytest
import torch
import torch.distributed as dist
from lowrank_scripts import Net
from processes import run_once, run_ranks
from sharded_net import fsdp
from torch import nn
from torch.distributed import device_mesh

import dance
from dance.lowrank.settings import Setting
from dance.lowrank.worth import estimate_worth
from dance.pace import clock
from dance.pace.clock import StepClock, Times
from dance.pace.report import Pace, Team, format_pace

TEAM = Team(size=2, member="machine", is_speaker=True)


def train(model, optimizer, steps):
    for step in range(steps):
        torch.manual_seed(100 * step + dist.get_rank())
        optimizer.zero_grad()
        model(torch.randint(40, (32,))).backward()
        optimizer.step()


def make_ddp():
    torch.manual_seed(0)
    ddp = nn.parallel.DistributedDataParallel(Net())
    return ddp, torch.optim.AdamW(ddp.parameters(), 0.02)


def attach_to_ddp(rank, world):
    ddp, optimizer = make_ddp()
    for arguments, remedy in [
        ((ddp,), r"dance.attach\(model, optimizer\)"),
        ((ddp.module, optimizer), "wrap the model in one"),
        ((object(), optimizer), "a trainer without its optimizer"),
        ((object(),), "transformers.Trainer"),
    ]:
        with pytest.raises(ValueError, match=remedy):
            dance.attach(*arguments)
    with contextlib.redirect_stderr(io.StringIO()) as stderr:
        state = dance.attach(torch.compile(ddp, backend="eager"), optimizer)
        train(ddp, optimizer, 34)
        state.close()
        state.close()
    released = dance.ddp.attach(make_ddp()[0], "lowrank", look_ahead=0)
    weights = nn.utils.parameters_to_vector(ddp.parameters()).detach()
    return stderr.getvalue().splitlines(), state.stats(), released.stats(), weights


@pytest.mark.processes
def test_one_rank_says_what_changes_and_what_it_gains():
    (lines, *_), (other_lines, *_) = run_once(attach_to_ddp, 2)
    first, early, last = [line for line in lines if line.startswith("dance: ")]
    assert "lowrank:wait=auto" in first
    assert "optimizer.step()" in first
    assert early.startswith("dance: after 32 steps, a step computes for")
    assert last.startswith("dance: over the whole run, a step computes for")
    assert not any(line.startswith("dance: ") for line in other_lines)


@pytest.mark.processes
def test_stats_have_the_figures_of_the_last_line_and_released_calls_have_none():
    (lines, stats, released_stats, weights), (*_, other_weights) = run_once(attach_to_ddp, 2)
    assert torch.equal(weights, other_weights)
    assert stats["speedup"] == pytest.approx(2 * stats["compute_s"] / (stats["compute_s"] + stats["wait_s"]))
    assert f"2 ranks train on {stats['speedup']:.2f} times" in lines[-1]
    assert stats.keys() - released_stats.keys() == {"compute_s", "wait_s", "speedup", "progress", "wait"}


def attach_to_fsdp(rank):
    results = []
    for shape, names in (((2, 2), ("replica", "shard")), ((4,), ("shard",))):
        torch.manual_seed(0)
        model = fsdp.fully_shard(Net(), mesh=device_mesh.init_device_mesh("cpu", shape, mesh_dim_names=names))
        optimizer = torch.optim.AdamW(model.parameters())
        state = dance.attach(model, optimizer)
        train(model, optimizer, 4)
        results.append((state.codec, "speedup" in state.stats()))
        state.close()
    return [(str(codec), has_speedup) for codec, has_speedup in results]


@pytest.mark.processes
@pytest.mark.slow
def test_a_sharded_model_gets_the_codec_that_suits_its_mesh():
    assert run_ranks(attach_to_fsdp, 4)[0] == [("lowrank:wait=auto", True), ("int8:block=256", False)]


def measure_worths(rank, world, is_sharded):
    worths = []
    for codec in ("lowrank:bits=1", "lowrank:bits=1,wait=0.125", "int8"):
        model, optimizer = make_ddp()
        if is_sharded:
            mesh = device_mesh.init_device_mesh("cpu", (2, world // 2), mesh_dim_names=("replica", "shard"))
            model = fsdp.fully_shard(Net(), mesh=mesh)
            optimizer = torch.optim.AdamW(model.parameters())
        state = dance.attach(model, optimizer, codec=codec)
        train(model, optimizer, 4)
        worths.append(state.stats()["progress"] / state.stats()["speedup"] / 0.9)
        state.close()
    return worths


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize(("world", "is_sharded"), [(3, False), (4, True)])
def test_progress_has_the_prices_of_the_manual(world, is_sharded):
    assert run_ranks(measure_worths, world, world, is_sharded)[0] == pytest.approx([1 / 1.21, 0.8 / 1.21, 1])


@pytest.mark.parametrize("floor_bits", [0.25, 1.0])
def test_fewer_bits_and_lateness_lower_the_worth_of_a_step(floor_bits):
    rates = (0.01, 0.1, 0.25, 0.3, 1, 1.9, 4, 8)
    worths = [estimate_worth(Setting(bits), floor_bits) for bits in rates]
    assert worths == sorted(set(worths))
    assert worths[-1] == 1
    for bits, worth in zip(rates[:-2], worths, strict=False):
        assert 0 < estimate_worth(Setting(bits, wait=0.125), floor_bits) < worth


@pytest.mark.parametrize(
    ("lost_steps", "progress", "verdict"),
    [
        (0.2, "1.32", ". With a smaller one, this machine alone may still be faster"),
        (2, "1.08", ". This machine alone is probably faster, with a smaller global batch"),
        (4, "0.81", ". This machine alone is probably faster"),
    ],
)
def test_the_verdict_follows_the_progress_and_not_the_examples(lost_steps, progress, verdict):
    line = format_pace(Times(10, 3.0, 1.0, lost_steps), TEAM)
    assert "1.50 times as many examples" in line
    assert line.endswith(f"up to {progress} times its progress at the same global batch{verdict}")


def test_the_clock_divides_steps_and_leaves_out_a_pause(monkeypatch):
    now_s = [0.0]
    monkeypatch.setattr(clock.time, "monotonic", lambda: now_s[0])
    step_clock = StepClock()
    for pause_s in (0, 0, 0, 1000, 0):
        step_clock.begin_step()
        for stall_s in (1, 2):
            stall = step_clock.begin_stall(torch.device("cpu"))
            now_s[0] += stall_s
            stall.lap()
            now_s[0] += 2.5
        now_s[0] += pause_s
    step_clock.begin_step()
    assert step_clock.totals == Times(steps=5, compute_s=4 * 5 + 2 * 5, wait_s=5 * 3)
    assert step_clock.compute_s == 5


def test_steps_without_the_other_machine_do_not_count_as_its_gain(monkeypatch, capsys):
    now_s = [0.0]
    monkeypatch.setattr(clock.time, "monotonic", lambda: now_s[0])
    pace = Pace(reports=True)
    pace.begin_step()
    for team, stall_s in [(TEAM, 1)] * 2 + [(None, 0)] * 3 + [(TEAM, 1)] * 2:
        pace.observe(team, is_late=False, worth=0.5 if team else 1.0)
        stall = pace.clock.begin_stall(torch.device("cpu"))
        now_s[0] += stall_s
        stall.lap()
        now_s[0] += 3
        pace.begin_step()
    pace.end()
    assert pace.stats() == {"compute_s": 7 * 3, "wait_s": 4, "speedup": 2 * 3 / (3 + 1), "progress": 0.675}
    assert re.search("in the last 2 steps, .* 1.50 times", capsys.readouterr().err)


def test_a_run_that_mostly_computes_gets_no_advice():
    assert format_pace(Times(10, 3.0, 1.0), TEAM) == (
        "a step computes for 300 ms and waits for 100 ms, so 2 machines train on 1.50 times as many examples "
        "per second as this machine alone"
    )


def test_a_run_that_mostly_waits_gets_remedies():
    line = format_pace(Times(10, 2.0, 10.0), TEAM)
    assert "0.33 times as many" in line
    assert "accumulate 15 times" in line
    assert 'every="auto"' in line


def test_a_run_with_late_directions_hears_of_local_sgd():
    line = format_pace(Times(10, 3.0, 1.0), TEAM, is_late=True)
    assert "accumulate" not in line
    assert 'every="auto"' in line
