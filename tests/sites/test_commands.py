"""`dance join` and `dance train --invitation` as processes on loopback, while sites come and go."""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pytest
import tiny_resnet
from PIL import Image
from processes import HANGS_S, wait_for

from dance.cli import main
from dance.gan import load_generator

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAMS = str(Path(__file__).with_name("joined_programs.py"))
IS_INTERRUPTED = """
import importlib, os, signal, time

def interrupt(*_):
    os.kill(os.getppid(), signal.SIGINT)
    time.sleep(1000)

if "RANK" in os.environ:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    {statement}
"""


def find_free_port() -> int:
    """Returns a port below Linux's usual ephemeral range, from which other tests take theirs at any time."""
    while True:
        port = 20_000 + secrets.randbelow(10_000)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


class Sites:
    """Starts commands in the current folder, which has a log for each name."""

    def __init__(self, stack: ExitStack) -> None:
        self.address = f"127.0.0.1:{find_free_port()}"
        self._stack = stack
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *arguments: str) -> None:
        with open(f"{name}.log", "wb") as log:
            command = [sys.executable, "-m", "dance", *arguments]
            self.running[name] = subprocess.Popen(command, stdout=log, stderr=log)
        self._stack.callback(self.running[name].kill)

    def train(self, name: str, *flags: str, images: int = 40, shape: tuple[int, ...] = (8, 8)) -> None:
        if images and not Path(name).exists():
            for number in range(images):
                Path(name, str(number % 2)).mkdir(parents=True, exist_ok=True)
                pixels = np.random.default_rng([*name.encode(), number]).integers(256, size=shape)
                Image.fromarray(pixels.astype(np.uint8)).save(f"{name}/{number % 2}/{number}.png")
        data = ["--data", name] * bool(images)
        self.start(name, "train", "--invitation", f"{name}.invitation", "--out", f"at-{name}", *data, *flags)

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        for number in (process.pid, *map(int, children)):
            os.kill(number, signal.SIGKILL)
        process.wait()

    def until(self, happened: Callable[[], bool]) -> None:
        wait_for(happened, *self.running.values())
        assert happened(), logs()

    def until_checkpoints(self, *names: str) -> None:
        before = max(map(newest, ("hub", *names)))
        self.until(lambda: all(newest(name) > before for name in ("hub", *names)))

    def codes(self, *names: str) -> list[int]:
        return [self.running.pop(name).wait(HANGS_S) for name in names]


def log(name: str) -> str:
    return Path(f"{name}.log").read_text()


def logs() -> str:
    return "\n".join(f"{path.stem}:\n{path.read_text()}" for path in Path().glob("*.log"))


def newest(name: str) -> int:
    """The round of a site's latest checkpoint, which is that of an expert or of `attach`."""
    folders = Path(f"at-{name}", "checkpoints").rglob("*-" + "[0-9]" * 8)
    return max((int(folder.name[-8:]) for folder in folders), default=0)


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    pytest.importorskip("asyncssh")
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield Sites(stack)
    assert "Traceback" not in logs()


def test_any_program_runs_with_a_site_of_two_ranks(sites: Sites) -> None:
    main(["invite", sites.address, "a", "--ranks", "a=2"])
    for name in ("a", "hub"):
        sites.start(name, "join", f"{name}.invitation", PROGRAMS, "7", "--help")
    assert sites.codes("a", "hub") == [0, 7], logs()
    found = [json.loads(Path(f"{rank}.json").read_text()) for rank in range(3)]
    assert found == [[0, 0, 1, "--help"], [1, 0, 2, "--help"], [1, 1, 2, "--help"]]


_SYNCHRONOUS = """
import time, torch, dance.synchronous
from dance.distributed.members import Members

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters())
run = dance.synchronous.attach(model, optimizer, members=Members.from_env())
for step in run.steps(10**6):
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print(f"nodes {run.nodes}, step {step}: {model.weight.sum().item()}", flush=True)
    time.sleep(0.1)
"""


def test_a_synchronous_run_survives_a_site_that_then_catches_up(sites: Sites) -> None:
    Path("program.py").write_text(_SYNCHRONOUS)
    main(["invite", sites.address, "a"])
    for name in ("a", "hub"):
        sites.start(name, "join", f"{name}.invitation", "program.py")
    sites.until(lambda: "step 3:" in log("a"))
    sites.kill("a")
    sites.until(lambda: "nodes (0,)" in log("hub"))
    sites.start("a", "join", "a.invitation", "program.py")
    sites.until(lambda: log("a").count("nodes (0, 1), step") > 3)
    lines = [line for line in log("a").splitlines() if line.startswith("nodes (0, 1), step")]
    assert lines[1] in log("hub")
    assert "it has replayed" in log("a")
    sites.kill("a")
    sites.kill("hub")


_PER_MACHINE = """
import pathlib, torch, dance
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

def gather(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    dist.barrier()
    return values

members = dance.Members.per_machine(timeout_s=20.0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = dance.attach(model, optimizer, members=members)
data = torch.arange(6.0)[:, None]
loader = DataLoader(data, sampler=DistributedSampler(data, shuffle=False))
results = [gather(dist.get_rank())]
for epoch in run.epochs(0, 1):
    for index, batch in run.enumerate(loader):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        results.append(gather(int(batch)))
results.append(len(set(gather(model.weight.item()))))
pathlib.Path(f"{dist.get_rank()}.json").write_text(str(results))
"""


def test_gathers_and_barriers_reach_all_ranks_of_all_machines(sites: Sites) -> None:
    """The second site is node 2, since a site has the number of its first rank."""
    Path("program.py").write_text(_PER_MACHINE)
    main(["invite", sites.address, "a", "--ranks", "hub=2"])
    for name in ("a", "hub"):
        sites.start(name, "join", f"{name}.invitation", "program.py")
    assert sites.codes("a", "hub") == [0, 0], logs()
    for rank in range(3):
        assert json.loads(Path(f"{rank}.json").read_text()) == [[0, 1, 2], [0, 1, 2], [3, 4, 5], 1]


def test_a_hub_without_torch_ends_with_an_error(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    main(["invite", sites.address, "a"])
    Path("torch.py").write_text("raise ImportError('no torch here')")
    monkeypatch.setenv("PYTHONPATH", os.getcwd(), prepend=os.pathsep)
    sites.start("hub", "join", "hub.invitation", PROGRAMS)
    assert sites.codes("hub") == [1]
    assert "cannot start its store (no torch here)" in log("hub")


def test_a_late_site_and_a_killed_rank_are_told_why(sites: Sites, monkeypatch: pytest.MonkeyPatch) -> None:
    """The temporary folder is too long for a Unix socket."""
    (temporary := Path("long" * 30).absolute()).mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    Path("program.py").write_text(
        "import os, time, torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "print('formed', flush=True)\n"
        "while not os.path.exists('end'):\n"
        "    time.sleep(0.1)\n"
        "os.kill(os.getpid(), 14)\n"
    )
    main(["invite", sites.address, "a"])
    for name in ("a", "hub"):
        sites.start(name, "join", f"{name}.invitation", "program.py")
    sites.until(lambda: "formed" in log("hub"))
    main(["invite", "hub.invitation", "late"])
    sites.start("late", "join", "late.invitation", "program.py")
    assert sites.codes("late") == [1]
    assert "without `Members`" in log("late")
    Path("end").touch()
    assert sites.codes("a", "hub") == [1, 1]
    assert "signal 14 (Alarm clock)" in log("a")
    assert "memory" not in logs()


@pytest.mark.parametrize(
    "statement",
    ["interrupt()", "importlib.import_module('dance.gan.builtin.run')._read_data = interrupt"],
    ids=["importing", "meeting"],
)
def test_ctrl_c_at_the_hub_before_the_first_round_ends_its_sites(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    main(["invite", sites.address, "a"])
    sites.train("a")
    Path("code").mkdir()
    Path("code/sitecustomize.py").write_text(IS_INTERRUPTED.format(statement=statement))
    monkeypatch.setenv("PYTHONPATH", "code")
    sites.train("hub", "--algorithm", "ac-gan", images=0)
    hub_code, site_code = sites.codes("hub", "a")
    assert hub_code == 130, logs()
    assert site_code != 0, logs()
    assert "was stopped before the training began" in log("a")


def test_secure_sums_with_a_hub_that_has_images(sites: Sites) -> None:
    main(["invite", sites.address, "a", "b"])
    sites.train("a", "--epsilon", "0.5", "--secure-sums", images=300)
    sites.train("hub", "--epsilon", "8", "--secure-sums", images=300)
    assert sites.codes("a") == [2]
    assert "--epsilon: the hub's run has 8, above 0.5" in log("a")
    sites.train("a", "--epsilon", "9", "--secure-sums")
    sites.train("b", images=300)
    assert sites.codes("a", "b", "hub") == [0, 0, 0], logs()
    assert json.loads(Path("at-hub/sites.json").read_text()) == ["hub", "hub", "a", "b"]
    assert json.loads(Path("at-hub/summary.json").read_text())["epsilon"] == 8


@pytest.mark.parametrize(
    ("flags", "chosen"),
    [
        ("--rounds 2", {"algorithm": "experts", "model": "painter", "mirror": True}),
        ("--rounds 2 --algorithm ac-gan", {"model": "painter", "mirror": True}),
        ("--algorithm gaussians", {}),
    ],
)
@pytest.mark.sampled(1)
def test_sites_with_labelled_photographs(
    sites: Sites, flags: str, chosen: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    tiny_resnet.write(Path(), width=64)
    monkeypatch.setenv("DANCE_PRETRAINED", str(Path.cwd()))
    main(["invite", sites.address, "a", "b"])
    sites.train(
        "hub", *flags.split(), "--image-size", "28", "--image-channels", "3", "--conditional", images=0
    )
    for name in "ab":
        sites.train(name, shape=(30, 40, 3))
    assert sites.codes("a", "b", "hub") == [0, 0, 0], logs()
    assert json.loads(Path("at-hub/config.json").read_text()).items() >= chosen.items()
    generator = load_generator("at-hub")
    assert (generator.class_names, generator.sample(2).shape) == (("0", "1"), (2, 3, 28, 28))


@pytest.mark.parametrize("flags", ["", "--layout model-parallel"], ids=["experts", "ac-gan"])
@pytest.mark.exhaustive
def test_a_run_goes_on_with_a_new_site_without_a_withdrawn_one_and_after_a_crash(
    sites: Sites, flags: str
) -> None:
    flags += " --rounds 1000000 --checkpoint-every 50 --evaluate-every 0 --g-widths 8 --d-widths 8"
    main(["invite", sites.address, "a", "b"])
    sites.train("hub", *flags.split(), images=0)
    sites.train("a")
    sites.train("b")
    sites.until_checkpoints("a", "b")
    main(["invite", "hub.invitation", "c"])
    sites.train("c")
    sites.until_checkpoints("a", "b", "c")
    assert "resuming" in log("hub")
    main(["invite", "hub.invitation", "--withdraw", "a"])
    assert sites.codes("a") == [1]
    assert "withdrawn" in log("a")
    sites.until(lambda: "node 1 (a) is lost" in log("hub"))
    sites.until_checkpoints("b", "c")
    sites.kill("hub")
    sites.train("hub", *flags.split(), images=0)
    sites.until(lambda: "resuming" in log("hub") or "new run" in log("hub"))
    assert "resuming" in log("hub")
    sites.until_checkpoints("b", "c")
    sites.running["b"].send_signal(signal.SIGINT)
    assert sites.codes("b", "c", "hub") == [130] * 3, logs()
    last = newest("hub") + 5
    sites.train("hub", "--resume", "at-hub", "--rounds", str(last), "--timeout", "60", images=0)
    sites.train("b")
    sites.train("c")
    assert sites.codes("b", "c", "hub") == [0, 0, 0], logs()
    assert f"after round {last - 5}" in log("hub")
    assert json.loads(Path("at-hub/sites.json").read_text()) == ["hub", "a", "b", "c"]
