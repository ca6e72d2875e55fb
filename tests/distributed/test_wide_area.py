"""BBR, further connections, estimates and warnings over emulated wide-area links."""

from __future__ import annotations

import logging
import os
import re
import socket
import subprocess
import time
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from processes import HANGS_S, forkserver
from torch import nn

import dance
import dance.distributed as dd
from benchmarks.testbed import launch
from benchmarks.testbed.namespaces import Testbed, why_unavailable
from benchmarks.testbed.profiles import Profile
from dance.base.tcp import monitor as monitor_module
from dance.base.tcp.limits import Limit
from dance.base.tcp.meter import PathEstimate
from dance.base.tcp.monitor import Monitor
from dance.distributed.groups import connections
from dance.distributed.groups.torch_internals import get_store
from dance.distributed.members import Members
from dance.integrations import report
from dance.local_sgd import LocalSGD, rounds

pytestmark = [pytest.mark.shaped, pytest.mark.processes, pytest.mark.slow]

FAR = Profile(round_trip_s=0.02)
STALLING = Profile(round_trip_s=0.12, loss=0.03)
LOSSY = Profile(round_trip_s=0.04, loss=0.02)
_PATIENCE_S = HANGS_S / 2


@pytest.fixture(scope="module", autouse=True)
def _available() -> None:
    if reason := why_unavailable():
        pytest.skip(reason)
    if "bbr" not in Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control").read_text():
        pytest.skip("the kernel has no BBR")


def _run(function: Callable[..., Any], profile: Profile, *args: object, world: int = 2) -> list[Any]:
    with ProcessPoolExecutor(1, forkserver()) as pool:
        return pool.submit(launch.run_nodes, partial(function, *args), world, profile).result(HANGS_S)


def _algorithms(*selection: str) -> list[str]:
    """Returns the congestion control of this node's connections, the busiest first."""
    command = ["ss", "--tcp", "--info", "--numeric", "--oneline", "--no-header", *selection]
    lines = subprocess.check_output(command, text=True).splitlines()
    lines.sort(key=lambda line: -sum(map(int, re.findall(r"bytes_(?:sent|received):(\d+)", line))))
    return [re.findall(r" (bbr|cubic|reno) ", line)[0] for line in lines]


def _send_until(is_done: Callable[[], bool]) -> None:
    """Losses are random, so the ranks go on sending, as in training, until all have seen enough of them."""
    deadline_s = time.monotonic() + _PATIENCE_S
    flags = torch.zeros(100_000)
    while not flags.all():
        dist.all_reduce(flags.fill_(is_done() or time.monotonic() > deadline_s), dist.ReduceOp.MIN)


def _assume_limit(limit: Limit) -> None:
    """Makes this process find ``limit`` in each sample, so that a test need not wait for chance."""
    monitor_module.LimitDetector.observe = lambda *_: limit


def _collective(model: nn.Module) -> None:
    dd.all_reduce(model.weight.detach().bfloat16())


def _hook(codec: str, model: nn.Module) -> None:
    wrapped = nn.parallel.DistributedDataParallel(model)
    dance.ddp.attach(wrapped, codec=codec)
    wrapped(torch.ones(300)).sum().backward()


def _local_sgd(model: nn.Module, **options: Any) -> LocalSGD:
    local = LocalSGD(model, every=1, **options)
    model.weight.detach().mul_(1.01)
    local.step()
    return local


def _gossip(model: nn.Module) -> object:
    gossip = dance.ChocoGossip(model, dance.topology.ring(3), "int8")
    gossip.step()
    return gossip


def _any_program(dtype: torch.dtype, model: nn.Module) -> None:
    with dance.integrations.compress_all():
        dist.all_reduce(model.weight.detach().to(dtype))


def _gan(layout: str, generator: nn.Module) -> object:
    discriminator = nn.Linear(300, 1)
    optimizers = [torch.optim.SGD(net.parameters(), 1e-4) for net in (generator, discriminator)]
    gan = dance.gan.attach(generator, discriminator, *optimizers, layout=layout)
    for real in gan.batches([torch.randn(64, 300)] * 2):
        discriminator(generator(torch.randn_like(real))).mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    return gan


ENTRY_POINTS: dict[str, Callable[[nn.Module], object]] = {
    "collective": _collective,
    "hook": partial(_hook, "auto"),
    "powersgd": partial(_hook, "powersgd"),
    "local SGD": _local_sgd,
    "sites": partial(_local_sgd, group=[[0], [1, 2]]),
    "members": lambda model: _local_sgd(model, members=Members(get_store(), dist.get_rank(), range(3))),
    "gossip": _gossip,
    "compress_all": partial(_any_program, torch.float32),
    "compress_all, integers": partial(_any_program, torch.int64),
    "model parallel GAN": partial(_gan, "model-parallel"),
    "data parallel GAN": partial(_gan, "data-parallel"),
}


def _use(name: str, rank: int, bed: Testbed) -> tuple[str, float]:
    _assume_limit(Limit.LOSS)
    dist.init_process_group("gloo")
    bed.kept = ENTRY_POINTS[name](nn.Linear(300, 300))  # its groups stay open
    return _algorithms("not", "dst", bed.address(rank))[0], connections.link_stats(None)["round_trip_s"]


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_every_entry_point_sends_with_bbr_where_loss_is_random(name: str) -> None:
    results = _run(_use, FAR, name, world=3)
    for algorithm, round_trip_s in results[:1] if name == "sites" else results:  # rank 0 is a site alone
        assert algorithm == "bbr"
        assert round_trip_s >= FAR.round_trip_s


def _open_unrelated(rank: int, bed: Testbed) -> socket.socket:
    with socket.create_server((bed.address(rank), 0)) as server:
        address = [server.getsockname()]
        dist.broadcast_object_list(address)
        return socket.create_connection(address[0]) if rank else server.accept()[0]


def _beside_others(variables: dict[str, str], rank: int, bed: Testbed) -> list[str]:
    os.environ.update(variables)
    _assume_limit(Limit.LOSS)
    dist.init_process_group("gloo")
    bed.kept = _open_unrelated(rank, bed), dist.new_group()
    os.setuid(65534)
    dd.stats()
    return _algorithms("dst", bed.address(1 - rank))


@pytest.mark.parametrize(
    ("profile", "variables", "expected"),
    [
        (FAR, {}, 1),
        (FAR, {"GLOO_SOCKET_IFNAME": "eth0,eth0"}, 2),
        (FAR, {"DANCE_BBR": "0"}, 0),
        (Profile(), {}, 0),
    ],
)
def test_an_ordinary_user_changes_only_the_distant_connections_of_the_group(
    profile: Profile, variables: dict[str, str], expected: int
) -> None:
    for algorithms in _run(_beside_others, profile, variables):
        assert algorithms.count("bbr") == expected
        assert algorithms.count("cubic") >= 3  # the store, the other group and the unrelated socket


def _after_random_loss(rank: int, bed: Testbed) -> list[str]:
    dist.init_process_group("gloo")
    dd.stats()
    peer = ("dst", bed.address(1 - rank))
    before = _algorithms(*peer)
    _send_until(lambda: connections.estimate_path(None).uses_bbr)
    return [*set(before), _algorithms(*peer)[0]]


def test_random_loss_gets_bbr() -> None:
    assert _run(_after_random_loss, STALLING) == [["cubic", "bbr"]] * 2


def _fill_link(rank: int, bed: Testbed) -> tuple[PathEstimate, list[str]]:
    dist.init_process_group("gloo")
    for _ in range(5):
        dd.broadcast(torch.randn(3_000_000), 0, codec="int8")
    return connections.estimate_path(None), _algorithms("dst", bed.address(1 - rank))


def test_a_full_link_gets_neither_bbr_nor_more_connections() -> None:
    path, algorithms = _run(_fill_link, Profile(down_mbps=20, round_trip_s=0.04, queue_s=0.1))[0]
    assert path.packet_loss > 0
    assert (path.is_loss_limited, path.num_connections, set(algorithms)) == (False, 1, {"cubic"})


def _logged(rank: int, bed: Testbed) -> list[dict[str, Any]]:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(1000, 1000), init_sync=False)
    state = dance.ddp.attach(model, codec="int8")
    for _ in range(6):
        model(torch.ones(1000)).sum().backward()
    local = LocalSGD(nn.Linear(2, 2), every=1)
    return [report.make_log_entries(report.collect_figures(method), texts=False) for method in (state, local)]


def test_logs_tell_rate_round_trip_and_loss_apart() -> None:
    for log in _run(_logged, LOSSY)[0]:
        assert log["dance/round_trip_s"] == pytest.approx(LOSSY.round_trip_s, rel=0.3)  # the least of many
        assert log["dance/packet_loss"] == pytest.approx(LOSSY.loss, rel=0.6)  # 83 +- 9 packets
        assert 0 < log["dance/link_mbps"] < 1.3 * LOSSY.up_mbps
        assert log["dance/link_is_lower_bound"] in (0, 1)


def _without_bbr(is_nccl: bool, rank: int, bed: Testbed) -> tuple[list[str], list[str]]:
    """Either the route forbids BBR, or gloo's connection is found in the way that NCCL's are."""
    monitor_module._GRACE_S = 0.0
    handler = BufferingHandler(10)
    logging.getLogger("dance").addHandler(handler)
    dist.init_process_group("gloo")
    if is_nccl:
        monitor = Monitor()
        connections._add_connections(monitor, listeners=set(), with_nccl=True)
        monitor.start()
    else:
        dd.stats()
    _send_until(lambda: bool(handler.buffer))
    return [record.getMessage() for record in handler.buffer], _algorithms("dst", bed.address(1 - rank))


@pytest.mark.parametrize("is_nccl", [False, True])
def test_loss_without_bbr_gets_one_warning(is_nccl: bool) -> None:
    for (text,), algorithms in _run(_without_bbr, replace(STALLING, allows_bbr=is_nccl), is_nccl):
        assert re.search(r"packet loss of \d\.\d\d% at a round trip of 1\d\d ms.*congctl lock.*NCCL", text)
        assert set(algorithms) == {"cubic"}


def _with_small_buffers(rank: int, bed: Testbed) -> list[str]:
    """PyTorch's own calls stay on their one connection."""
    Path("/proc/sys/net/ipv4/tcp_wmem").write_text("4096 16384 524288")  # of this namespace
    monitor_module._GRACE_S = 0.0
    handler = BufferingHandler(10)
    logging.getLogger("dance").addHandler(handler)
    dist.init_process_group("gloo")
    dd.stats()
    deadline_s = time.monotonic() + _PATIENCE_S
    is_done = torch.zeros(2_000_000)
    while not is_done.all():
        dist.broadcast(is_done.fill_(bool(handler.buffer) or time.monotonic() > deadline_s), 0)
    return [record.getMessage() for record in handler.buffer]


def test_a_send_buffer_that_remains_the_limit_is_named() -> None:
    (text,) = _run(_with_small_buffers, Profile(round_trip_s=0.15))[0]
    assert re.search(r"buffers are too small.*tcp_wmem", text)


def _wait(numel: int, slow_s: float, options: dict[str, Any], rank: int, bed: Testbed) -> list[str]:
    os.environ["DANCE_BBR"] = "0" if bed.profile.loss else "1"
    dist.init_process_group("gloo")
    if bed.profile.loss:
        dd.stats()
        _send_until(lambda: connections.estimate_path(None).is_loss_limited)
    rounds._PATIENCE_S = 0.0
    weight = nn.Parameter(torch.zeros(numel))
    local = LocalSGD(nn.ParameterList([weight]), every=1, **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            time.sleep(slow_s if rank == 1 else 0.01)
            weight.detach().add_(torch.randn(numel))
            local.step()
    return [str(warning.message) for warning in caught]


@pytest.mark.parametrize(
    ("profile", "numel", "slow_s", "options", "expected"),
    [
        (
            Profile(up_mbps=3, round_trip_s=0.01),
            200_000,
            0.01,
            {},
            r"too slow.* rate of [12]\.\d Mbit/s.*codec='auto'",
        ),
        (Profile(round_trip_s=0.1), 100, 0.01, {}, r"latency .* 1\d\d ms\), so raise every and delay"),
        (STALLING, 400_000, 0.01, {}, r"packet loss of .* unset DANCE_BBR"),
        (FAR, 100, 0.6, {}, r"; rank 1 is slower.* extra_steps"),
        (FAR, 100, 0.6, {"group": [[0], [1, 2]]}, r"the site of rank 1 is slower"),
    ],
    ids=["rate", "latency", "loss", "rank", "site"],
)
def test_the_warning_about_waiting_names_its_cause(
    profile: Profile, numel: int, slow_s: float, options: dict[str, Any], expected: str
) -> None:
    (text,) = _run(_wait, profile, numel, slow_s, options, world=3)[0]
    assert re.search(expected, text), text
