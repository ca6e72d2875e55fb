"""The adversarial runs of every release resume with their weights, averages, moments and rounds.

variant_runs.tar.xz has further runs in the format of version 0.13, with settings that no release has frozen.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from ports import reserved_port
from processes import HANGS_S
from released import archives, contents, repeats
from released.run_states import State, read_earlier, read_present
from torch import Tensor

from dance import cli
from dance.gan import RunConfig, load_generator
from dance.gan.builtin.migration import migrate_run

pytestmark = [
    pytest.mark.released,
    pytest.mark.usefixtures("one_thread", "no_export"),
    pytest.mark.filterwarnings("ignore:the saved setting"),
]

ROOT = Path(__file__).parents[1] / "released"
RELEASED = [
    str(path.parent.relative_to(ROOT))
    for release in repeats.list_releases(ROOT)
    for path in sorted(release.glob("runs/*/config.json"))
]
EARLIER = [name for name in RELEASED if not any((ROOT / name).rglob("gan-step-*"))]
VARIANTS = [
    *("block-adam", "d2gan", "gradients", "growing", "low-rank", "mixture", "muon", "ring-without-hub"),
    *("sectors", "sgd", "stayed", "two-generators", "undecided"),
]
SHAPE = (1, 8, 8)
STILL = ("--g-learning-rate", "1e-30", "--d-learning-rate", "1e-30")  # no step then changes a weight


@pytest.fixture(scope="module")
def variants(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("variants")
    archives.unpack(ROOT / "variant_runs.tar.xz", folder)
    return folder


@pytest.fixture
def run(request: pytest.FixtureRequest, variants: Path, tmp_path: Path) -> Path:
    """A copy of a stored run."""
    source = variants if request.param in VARIANTS else ROOT
    return shutil.copytree(source / request.param, tmp_path / "run")


def read_json(path: Path) -> dict:
    return json.loads(path.read_text())


def read_by_rank(run: Path) -> dict[int, State]:
    """The nodes of several generators are all in rank 0, which averages only the first."""
    nodes = list(read_earlier(run).values())
    hubs = nodes[: read_json(run / "config.json")["g_nodes"]]
    hub = dict(hubs[0])
    for name in hub.keys() & {"w", "g_solver.m", "g_solver.v"}:
        hub[name] = torch.cat([each[name] for each in hubs])
    return dict(enumerate([hub, *nodes[len(hubs) :]]))


def compare_optimizer(old: State, new: State, prefix: str, beta2: float) -> Iterator[str]:
    """Yields the names that it has compared. Block Adam divides by the root of v / (1 - b^rounds)."""
    if f"{prefix}counts" not in old:
        return
    steps, rounds, _ = old[f"{prefix}counts"].tolist()
    assert new[f"{prefix}count"] == steps
    by_tensor = new[f"{prefix}v"].unique_consecutive() / (1 - beta2**steps)
    torch.testing.assert_close(
        by_tensor, old[f"{prefix}v"].unique_consecutive() / (1 - beta2**rounds), rtol=1e-6, atol=0
    )
    assert not old[f"{prefix}squares"].any()
    yield from (f"{prefix}{name}" for name in ("counts", "v", "squares"))


@pytest.mark.parametrize("run", [*EARLIER, *VARIANTS], indirect=True)
def test_the_migration_keeps_all_that_was_trained_and_the_old_files(run: Path, tmp_path: Path) -> None:
    config = RunConfig.from_json(read_json(run / "config.json"))
    folder = max(run.glob("checkpoints/round-*"))
    files = {path: path.read_bytes() for path in folder.iterdir()}
    migrate_run(folder, config, range(config.num_nodes), tmp_path / "new", SHAPE)
    assert {path: path.read_bytes() for path in folder.iterdir()} == files

    stored, migrated = read_by_rank(run), read_present(tmp_path / "new")
    assert stored.keys() == migrated.keys()
    for rank, old in stored.items():
        new = migrated[rank]
        compared = {*compare_optimizer(old, new, "g_solver.", config.beta2)}
        compared |= {*compare_optimizer(old, new, "d_solver.", config.beta2)}
        if "theta" in new and "theta" not in old:  # a data parallel hub takes the optimizer of a worker
            compared |= {name for name in old if "_solver." in name}
        for name in old.keys() - compared:
            candidates = new.values() if "_state." in name else [new[name]]
            assert any(torch.equal(old[name], tensor) for tensor in candidates), (rank, name)


def resume(run: Path, *flags: str) -> tuple[dict[int, State], dict[int, State]]:
    """Trains one more round, checks the metrics, and returns the ranks' states before and after."""
    before = read_present(run) or read_by_rank(run)
    lines = (run / "metrics.jsonl").read_text().splitlines()
    last = json.loads(lines[-1])
    assert load_generator(run).round == last["round"]
    assert cli.main(["train", "--resume", str(run), "--rounds", str(last["round"] + 1), *STILL, *flags]) == 0
    *earlier_lines, line = (run / "metrics.jsonl").read_text().splitlines()
    assert earlier_lines == lines
    row = json.loads(line)
    assert row["round"] == load_generator(run).round == last["round"] + 1
    assert row["bytes_sent"] >= last["bytes_sent"]
    assert row.get("switched") == last.get("switched")
    return before, read_present(run)


def read_stored_residuals(run: Path) -> list[Tensor]:
    """Returns those of averaged models, by node."""
    states = map(contents.read, sorted(max(run.glob("checkpoints/round-*")).glob("node-*.safetensors")))
    return [state["delta.residual"] for state in states if "delta.residual" in state]


def count_steps(state: State, prefix: str) -> int:
    return int(state.get(f"{prefix}count", state.get(f"{prefix}counts", torch.zeros(1)))[0])


def assert_within_hull(now: Tensor, then: list[Tensor], owed: float) -> None:
    """Nodes may have averaged, swapped or gossiped. Codecs err by less than the nodes differ, and owe."""
    stacked = torch.stack(then)
    low, high = stacked.amin(0), stacked.amax(0)
    margin = float((high - low).max()) + owed + 1e-6
    assert (now >= low - margin).all()
    assert (now <= high + margin).all()


def check_resumed(
    before: dict[int, State], after: dict[int, State], local_steps: int, owed: float = 0
) -> None:
    for name in ("w", "theta"):
        then = [state[name] for state in before.values() if name in state]
        for rank, state in before.items():
            if name in state:
                assert_within_hull(after[rank][name], then, owed)
    for rank, state in before.items():
        if count_steps(state, "d_solver."):
            assert count_steps(after[rank], "d_solver.") == count_steps(state, "d_solver.") + local_steps
    assert after[0]["ema.rounds"] >= before[0]["ema.rounds"]


@pytest.mark.slow
@pytest.mark.parametrize("run", [*RELEASED, *VARIANTS], indirect=True)
def test_a_run_resumes_in_a_simulation(run: Path) -> None:
    local_steps = read_json(run / "config.json")["local_steps"]
    owed = sum(float(residual.abs().max()) for residual in read_stored_residuals(run))
    check_resumed(*resume(run, "--simulate"), local_steps, owed)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    "run",
    ["0.1.0/runs/gossip-gan", "0.13.0/runs/md-gan", "0.13.0/runs/adaptive", "sectors", "two-generators"],
    indirect=True,
)
def test_a_run_resumes_in_processes(run: Path) -> None:
    check_resumed(*resume(run, "--no-simulate"), local_steps=1)


def read_residuals(run: Path) -> list[Tensor]:
    """Returns those of the hub and of two workers. In the engine, the hub's is that of their sum."""
    folder = max(run.rglob("gan-step-*"))
    hub, *workers = map(contents.read, sorted(folder.glob("rank-*.safetensors")))
    if "simulation" in hub["objects"]:
        residuals = hub["objects"]["simulation"]["sharing"]["residuals"]
        return [residuals[node] for node in range(3)]
    return [hub["role"]["residual"] / 2, *(worker["role"]["residual"] for worker in workers)]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("run", "flag"),
    [
        ("0.13.0/runs/data-parallel", "--simulate"),
        ("0.13.0/runs/data-parallel", "--no-simulate"),
        ("undecided", "--no-simulate"),  # its workers were saved between two means
    ],
    indirect=["run"],
)
def test_all_workers_and_their_residuals_enter_the_next_mean(run: Path, flag: str) -> None:
    """Error feedback loses nothing: a mean keeps the sum of weights and residuals, up to rounding."""

    def add_up(workers: list[State], residuals: list[Tensor]) -> Tensor:
        weights = torch.stack([torch.cat([worker["w"], worker["theta"]]) for worker in workers])
        return (weights + torch.stack(residuals[1:])).mean(0) + residuals[0]

    _, *workers = read_by_rank(run).values()
    residuals = read_stored_residuals(run)
    assert min(residual.abs().max() for residual in residuals) > 1e-4
    expected = add_up(workers, residuals)

    config = read_json(run / "config.json")
    period = config["acgan"]["sync_period"]
    rounds = config["rounds"] + 1
    rounds += -rounds % period  # A run saves before the mean that ends it between two others.
    assert cli.main(["train", "--resume", str(run), "--rounds", str(rounds), *STILL, flag]) == 0
    _, *workers = read_present(run).values()
    torch.testing.assert_close(add_up(workers, read_residuals(run)), expected, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("run", ["0.13.0/runs/md-gan"], indirect=True)
def test_each_machine_converts_its_own_files(run: Path, tmp_path: Path) -> None:
    before = read_by_rank(run)
    machines = [tmp_path / f"machine-{rank}" for rank in before]
    for rank, machine in enumerate(machines):
        shutil.copytree(run, machine / "run")
        for path in [path for path in (machine / "run").rglob("*") if path.is_file()]:
            is_own = path.stem == f"node-{rank:03}" if path.stem.startswith("node-") else rank == 0
            if not is_own:
                path.unlink()
    command = [sys.executable, "-m", "dance", "train", "--resume", "run", "--rounds", "9", "--no-simulate"]
    with reserved_port() as port, ExitStack() as stack:
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "WORLD_SIZE": "3"}
        started = []
        for rank, machine in enumerate(machines):
            variables = os.environ | group | {"RANK": str(rank)}
            started.append(
                stack.enter_context(subprocess.Popen([*command, *STILL], cwd=machine, env=variables))
            )
            stack.callback(started[-1].kill)
        assert [process.wait(HANGS_S) for process in started] == [0, 0, 0]
    after = {rank: read_present(machine)[rank] for rank, machine in enumerate(machines)}
    check_resumed(before, after, local_steps=1)
    torch.testing.assert_close(after[0]["w"], before[0]["w"])
    for rank, peer in ((1, 2), (2, 1)):  # an epoch has three rounds, so they swap after the ninth
        torch.testing.assert_close(after[rank]["theta"], before[peer]["theta"])
