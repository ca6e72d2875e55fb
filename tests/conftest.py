"""Settings of all tests: where the oracle is found, what Hypothesis may take, and markers."""

from __future__ import annotations

import gc
import os
import shlex
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parent / "support")]
# Tests that run others again, on simulated GPUs or between sites, import them from these folders.
sys.path += [str(Path(__file__).parent / name) for name in ("ddp", "distributed", "fsdp", "local_sgd")]

# TRL reports its use from a background thread, which tests that count TCP bytes would see.
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# TCPStore looks up host names, and one lost DNS query would use up the time that a member has to connect.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")

import processes  # noqa: E402
from ci import order, smoke  # noqa: E402
from ci.outcomes import Recorder  # noqa: E402
from ci.sampling import draw_turns, get_seed  # noqa: E402

# Examples are cheap here, machines are shared: no deadline, and the same examples every time.
settings.register_profile(
    "dance", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow], database=None
)
settings.load_profile("dance")


# A shell's `&` has Ctrl-C ignored in what it starts, and so in the processes that tests start and stop by it.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def one_thread() -> Iterator[None]:
    """Torch computes on one, as in the processes of run_ranks."""
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def no_export(monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs in this process do not export their generator, which takes longer than a few rounds."""
    monkeypatch.setattr("dance.gan.builtin.run.export_run", lambda *_: None)


@pytest.fixture(autouse=True, scope="module")
def _the_same_draws_in_every_run() -> None:
    """What a test draws without a seed depends neither on chance nor on the earlier files of its worker."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(processes.SEED)


@pytest.fixture(autouse=True, scope="module")
def _earlier_objects_frozen() -> None:
    """Keeps the garbage collector, and the searches that use it, away from the objects of earlier files."""
    gc.collect()
    gc.freeze()


_CURVES: dict[frozenset[str], bytes] = {}


@pytest.fixture(autouse=True)
def _curves_drawn_once(request: pytest.FixtureRequest) -> Iterator[None]:
    """Runs with the same kinds of metrics share a curves.png: drawing it is a third of a short run."""
    report = sys.modules.get("dance.gan.builtin.output.report")
    if report is None or request.path.stem.startswith(("test_report", "test_moments")):  # they look at it
        yield
        return
    draw = report.draw_charts

    def drawn(charts: list[Any]) -> bytes:
        kinds = frozenset(curve.label for chart in charts for curve in chart.curves)
        if kinds not in _CURVES:
            _CURVES[kinds] = draw(charts)
        return _CURVES[kinds]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(report, "draw_charts", drawn)
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cases", type=int, metavar="N", help="run at most N cases of a parametrised test")
    parser.addoption("--record", action="store_true", help="record the outcomes for the release gate")
    parser.addoption("--overdue", action="store_true", help="run only the tests that hold up a release")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--record") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.rootpath))


def pytest_report_header() -> str:
    return f"sampling: DANCE_TEST_SEED={get_seed()}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [*terminalreporter.stats.get("failed", []), *terminalreporter.stats.get("error", [])]
    if node_ids := sorted({report.nodeid for report in reports}):
        terminalreporter.section("to repeat the failures")
        terminalreporter.line(f"OMP_NUM_THREADS=1 .venv/bin/python -m pytest {shlex.join(node_ids)}")


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> Generator[None, int, int]:
    """Two more than there are cores, because many tests wait for a heartbeat, a timeout or the disk.

    The smoke tests wait little, and would not repay the imports of further workers.
    """
    return (yield) + (0 if config.option.markexpr == "smoke" else 2)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    processes.unmarked = "" if item.get_closest_marker("processes") else item.nodeid


def _mark_unsampled_cases(items: list[pytest.Item]) -> None:
    """Leaves all but N slow cases of a test with the marker ``sampled(N)`` to `make test-all`."""
    cases = [item for item in items if item.get_closest_marker("sampled") and item.get_closest_marker("slow")]
    turns = draw_turns((item.nodeid for item in cases), get_seed())
    for item in cases:
        if turns[item.nodeid] >= item.get_closest_marker("sampled").args[0]:
            item.add_marker("exhaustive")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keeps the garbage collector away from all tests and libraries: each visit would take 0.4 s."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    from dance import info

    _mark_unsampled_cases(items)
    smoke.mark(items)
    if hasattr(config, "workerinput"):
        order.sort(items)
    if config.getoption("--overdue"):
        from ci.gate import find_overdue

        overdue = find_overdue(config.rootpath, [item.nodeid for item in items])
        items[:] = [item for item in items if item.nodeid in overdue]
    if most := config.getoption("--cases"):
        turns = draw_turns((item.nodeid for item in items), get_seed())
        items[:] = [item for item in items if turns[item.nodeid] < most]

    if info()["cuda_available"]:
        return
    skip = pytest.mark.skip(reason="dance.info() finds no usable CUDA device")
    for item in items:
        if item.get_closest_marker("cuda"):
            item.add_marker(skip)
