"""`dance fit` under invitations on loopback, with a party that fails or misbehaves."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from ports import reserved_port
from processes import HANGS_S

from benchmarks.gpu.fit import COLOURS, write_discs
from dance.cli import main
from dance.gan import load_generator

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.usefixtures("networks")]
HUB_FLAGS = "--steps 14 --image-size 32 --batch-size 2"
DIES = """
import itertools, signal
from torch.optim.optimizer import register_optimizer_step_pre_hook

def die(*_, updates=itertools.count(1)):
    if next(updates) == {update}:
        os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

register_optimizer_step_pre_hook(die)
"""
DIES_IN_MEETING = """
import signal, time
from dance.gan.fitting import meeting

def die(*_):
    while not os.path.exists("{mark}"):
        time.sleep(0.01)
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)

meeting.{function} = die
"""
IS_INTERRUPTED = """
import signal, time
from dance.gan.fitting import meeting, training

def interrupt(*_, **__):
    os.kill(os.getppid(), signal.SIGINT)
    time.sleep(1000)

{statement}
"""
CONVERTS_LONG = """
import time
from dance.gan.fitting.site import Site

def convert(self, work, info, *arguments, usual=Site.__init__):
    with open("converts", "w") as file:
        print(info.number, file=file)
    while not os.path.exists("hub-is-back"):
        time.sleep(0.01)
    usual(self, work, info, *arguments)

Site.__init__ = convert
"""
RETURNS = """
from dance.gan.fitting import meeting

def read_site(*arguments, usual=meeting._read_site):
    open("hub-is-back", "w").close()
    return usual(*arguments)

meeting._read_site = read_site
"""
ORDERS = """
from dance.gan.fitting.site import Site

def make_order(*arguments, usual=Site.make_order):
    noise, sites, labels = usual(*arguments)
    print("labels", labels.tolist(), "noise", noise[0, 0].item(), flush=True)
    return noise, {sites}, labels

Site.make_order = make_order
"""


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    processes = []

    def start_party(name, flags, code=""):
        Path(f"code-{name}").mkdir(exist_ok=True)
        Path(f"code-{name}/sitecustomize.py").write_text(
            f"import os\nif 'RANK' in os.environ: exec({code!r})"
        )
        command = f"-m dance fit --no-evaluate --invitation {name}.invitation {flags}".split()
        environment = os.environ | {"PYTHONPATH": f"code-{name}"}
        with open(f"{name}.log", "wb") as log:
            processes.append(
                subprocess.Popen([sys.executable, *command], env=environment, stdout=log, stderr=log)
            )
        return processes[-1]

    for name, colour in COLOURS.items():
        write_discs(Path("discs", name), colour, 20)
    yield start_party
    for process in processes:
        process.kill()
        process.wait()


def invite(*sites):
    with reserved_port() as port:
        assert main(["invite", f"127.0.0.1:{port}", *sites]) == 0


def read_logs():
    return "\n".join(path.read_text() for path in Path().glob("*.log"))


@pytest.mark.parametrize("update", [1, 5])
def test_a_hub_that_dies_in_its_first_steps_returns_to_waiting_sites(start, update):
    invite("a")
    site = start("a", "discs --out at-a")
    assert start("hub", HUB_FLAGS, DIES.format(update=update)).wait(HANGS_S) == -9
    assert start("hub", HUB_FLAGS).wait(HANGS_S) == 0, read_logs()
    assert site.wait(HANGS_S) == 0, read_logs()
    assert load_generator("runs/fit").round == 14


@pytest.mark.parametrize(("function", "mark"), [("_join_classes", "."), ("_await_conversions", "converts")])
def test_a_hub_that_dies_before_the_first_step_returns_to_the_run_of_its_sites(start, function, mark):
    """It dies before it has described the run, or while the site converts its images for that run."""
    invite("a")
    site = start("a", "discs --out at-a", CONVERTS_LONG)
    assert start("hub", HUB_FLAGS, DIES_IN_MEETING.format(function=function, mark=mark)).wait(HANGS_S) == -9
    assert start("hub", HUB_FLAGS, RETURNS).wait(HANGS_S) == 0, read_logs()
    assert site.wait(HANGS_S) == 0, read_logs()
    assert json.loads(Path("runs/fit/fit.json").read_text())["number"] == int(Path("converts").read_text())


@pytest.mark.parametrize(
    "statement",
    [
        "signal.signal(signal.SIGINT, signal.SIG_DFL); interrupt()",
        "meeting._join_classes = interrupt",
        "training.Progress = interrupt",
    ],
    ids=["importing", "meeting", "attached"],
)
def test_ctrl_c_at_the_hub_before_the_first_step_ends_its_sites(start, statement):
    invite("a")
    site = start("a", "discs --out at-a")
    assert start("hub", HUB_FLAGS, IS_INTERRUPTED.format(statement=statement)).wait(HANGS_S) == 130
    assert site.wait(HANGS_S) == 1, read_logs()
    assert "the hub was stopped before the training began" in Path("a.log").read_text()


def test_sites_that_have_trained_await_a_hub_that_was_interrupted(start):
    invite("a")
    site = start("a", "discs --out at-a")
    code = IS_INTERRUPTED.format(statement="training.Progress.end_epoch = interrupt")
    assert start("hub", HUB_FLAGS, code).wait(HANGS_S) == 130
    assert start("hub", HUB_FLAGS).wait(HANGS_S) == site.wait(HANGS_S) == 0, read_logs()


def test_a_site_that_orders_the_style_of_another_is_named_and_the_run_goes_on(start):
    invite("a", "b")
    sites = [start("a", "discs --out at-a"), start("b", "discs --out at-b", ORDERS.format(sites="0 * sites"))]
    assert start("hub", HUB_FLAGS).wait(HANGS_S) == 0, read_logs()
    assert [site.wait(HANGS_S) for site in sites] == [0, 1], read_logs()
    assert "b has ordered other samples" in Path("hub.log").read_text()


def test_the_seed_of_the_run_gives_neither_the_order_of_a_site_nor_its_noise(start):
    """By chance, 28 labels agree once in 2^28 runs."""
    invite("a")
    orders = []
    for out in ("first", "second"):
        site = start("a", f"discs --labels --out {out}-a", ORDERS.format(sites="sites"))
        assert start("hub", f"{HUB_FLAGS} --labels --out {out}").wait(HANGS_S) == site.wait(HANGS_S) == 0
        lines = [line for line in Path("a.log").read_text().splitlines() if line.startswith("labels")]
        orders.append(list(zip(*(line.split("noise") for line in lines[:14]), strict=True)))
    assert [first != second for first, second in zip(*orders, strict=True)] == [True, True]
