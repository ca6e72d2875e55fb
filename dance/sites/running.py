"""Runs the ranks of one site behind its end of the tunnel, which runs in a background thread."""

from __future__ import annotations

import asyncio
import os
import resource
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from dance.base import launch, site_names
from dance.base.program import add_hook
from dance.base.rendezvous import serve_store
from dance.base.startup.dance_hooks import TUNNEL
from dance.base.write_text import quote_for_shell
from dance.errors import DanceError, UnavailableError
from dance.sites import invitation as invitations
from dance.sites.hub import Hub
from dance.sites.plan import Job, Plan
from dance.sites.site import Site
from dance.sites.tunnel import End, say

WAIT_S = 1800.0  # of a site for the hub
_POLL_S = 0.05
_SILENT_S = 2.0  # before the hub reports the sites that it waits for
# How long an end stays open after its ranks have ended: a send returns once the tunnel has the bytes.
_DRAIN_S = 600.0
_DRAIN_FAILED_S = 5.0
_LONGEST_FOLDER = 80  # the path of a Unix socket has at most 103 bytes on macOS, and 107 on Linux


class _NewPlanError(Exception):
    """The ranks of this site must be started again."""


def run(path: Path, job: Job, *, wait_s: float = WAIT_S) -> int:
    """Takes part in a run with the invitation in ``path``; returns the exit code of this site's ranks.

    Args:
        path: The invitation of the hub or of a site.
        job: The program that the ranks run.
        wait_s: How long a site waits for the hub.

    Raises:
        ValueError: ``path`` holds no invitation, or the job refuses the hub's settings.
        DanceError: The invitation is refused or in use, or the hub was stopped or not reached in time.
        UnavailableError: The system is not Linux.
    """
    if not hasattr(socket, "TCP_USER_TIMEOUT") or not os.path.isdir("/proc/self/fd"):
        raise UnavailableError(
            "invitations need Linux, for its /proc, TCP options and loopback addresses beyond 127.0.0.1; "
            "run this site in a Linux container or virtual machine"
        )
    invitation = invitations.read(path)
    if len(invitation.keys) == 1:
        raise ValueError(f"{path} has no sites; add one with `dance invite {quote_for_shell(path)} NAME`")
    if warning := invitations.protect(path):
        say(f"warning: {warning}")
    with suppress(OSError, ValueError):  # each group has a socket for each peer
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with tempfile.TemporaryDirectory(prefix="dance-", dir=_choose_socket_folder()) as name:
        end: End
        if invitation.is_hub:
            end = Hub(invitation, job, Path(name), path)
        else:
            end = Site(invitation, job, Path(name), wait_s)
        with _open_tunnel(end):
            if isinstance(end, Hub):  # imports torch while its ranks do; their connections wait meanwhile
                before_torch()
                threading.Thread(target=_start_store, args=(end,), name="dance-store").start()
            try:
                while (code := end.code) is None:
                    end.code = _run_ranks(end, _wait_for_start(end), path)
            except KeyboardInterrupt:  # while no rank runs
                end.code = launch.EXIT_INTERRUPTED
                _drain(end)
                raise
            _drain(end)
            return code


def _drain(end: End) -> None:
    """Meanwhile the hub also tells the sites if it was stopped."""
    until_s = time.monotonic() + (_DRAIN_FAILED_S if end.code else max(_DRAIN_S, end.patience_s))
    while end.is_needed() and time.monotonic() < until_s:
        time.sleep(_POLL_S)


def _choose_socket_folder() -> str:
    """Returns the temporary folder, or another if the path of a Unix socket in it would be too long."""
    default = tempfile.gettempdir()
    for folder in (default, "/tmp", "/var/tmp", "/dev/shm"):
        if len(os.fsencode(folder)) <= _LONGEST_FOLDER and os.access(folder, os.W_OK | os.X_OK):
            return folder
    raise DanceError(
        f"{default} is too long for a socket; set TMPDIR to a path of at most {_LONGEST_FOLDER} bytes"
    )


@contextmanager
def _open_tunnel(end: End) -> Iterator[None]:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="dance-tunnel", daemon=True).start()
    try:
        asyncio.run_coroutine_threadsafe(end.open(), loop).result()
        try:
            yield
        finally:
            asyncio.run_coroutine_threadsafe(end.close(), loop).result()
    finally:
        loop.call_soon_threadsafe(loop.stop)


def before_torch() -> None:
    """Keeps the hub's store from waiting for the DNS, and from warning of it. torch reads this on import."""
    os.environ.update(launch.SHORT_DNS_TIMEOUT_ENV)
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")


def _start_store(hub: Hub) -> None:
    """Serves the store at which the ranks meet; a failure ends the run."""
    try:
        hub.store = serve_store(hub.store_socket)
    except Exception as error:  # a broken installation of torch may raise anything
        reason = str(error).partition("\n")[0]
        hub.error = DanceError(
            f"the hub cannot start its store ({reason}); check that {sys.executable} can import "
            "torch.distributed, or start the hub in the environment of the program"
        )


def _wait_for_start(end: End) -> Plan:
    """Waits until the hub starts the run, and returns the plan."""
    checked_plan = Plan()
    absent_sites: list[str] = []
    reported_s = time.monotonic()
    while True:
        plan = _get_plan(end)
        if plan != checked_plan:
            _check_plan(end, plan)
            checked_plan = plan
            if plan.started:
                return plan
        may_report = time.monotonic() - reported_s > _SILENT_S
        if isinstance(end, Hub) and may_report and end.absent() != absent_sites:
            absent_sites = end.absent()
            reported_s = time.monotonic()
            if absent_sites:
                say(f"waiting at {end.invitation.address} for {', '.join(absent_sites)}")
        time.sleep(_POLL_S)


def _get_plan(end: End) -> Plan:
    if end.error is not None:
        raise end.error
    if end.plan.stopped and not end.job.awaits_hub(end.folder):
        raise DanceError(
            "the hub was stopped before the training began; repeat this command for its next run"
        )
    return end.plan


def _check_plan(end: End, plan: Plan) -> None:
    end.job.check(plan)
    _check_open(end, plan)
    name = end.invitation.name
    ranks = plan.ranks_of(name)
    if not ranks:
        raise DanceError(f"the hub's run has started, and cannot take more sites; {name} can join the next")
    num_invited = end.job.num_ranks(name, end.invitation.ranks[name])
    if len(ranks) != num_invited:
        raise DanceError(f"the hub's run has {len(ranks)} ranks for {name}, its invitation {num_invited}")


def _check_open(end: End, plan: Plan) -> None:
    if plan.closed and not end.program.has_met:
        raise DanceError(
            "the hub's program has formed its process group without `Members`, so its run cannot take new or "
            f"restarted sites; {end.invitation.name} can join the next run"
        )


def _run_ranks(end: End, plan: Plan, path: Path) -> int | None:
    """Returns the exit code of the first rank that fails, or 0; None if they were stopped for a new plan."""
    name = end.invitation.name
    ranks = plan.ranks_of(name)
    sites = list(dict.fromkeys(plan.ranks))
    variables = {
        **launch.make_torchrun_env(end.store_port, len(plan.ranks), len(ranks)),
        "GROUP_RANK": str(sites.index(name)),
        "GROUP_WORLD_SIZE": str(len(sites)),
        "NCCL_SOCKET_IFNAME": "lo",  # NCCL would bypass the tunnel, so it stays within a site
        "TORCH_GLOO_LAZY_INIT": "0",
        site_names.FOLDER_VARIABLE: str(end.folder),
        site_names.INVITATION_VARIABLE: str(path.resolve()),
    }
    if len(ranks) == 1 and "OMP_NUM_THREADS" not in os.environ:
        del variables["OMP_NUM_THREADS"]
    command = end.job.command
    if not command:
        _, module, *arguments = end.job.begin(plan, end.folder)
        command = launch.make_child_command(module, arguments)

    def start(local_rank: int) -> subprocess.Popen[bytes]:
        rank = ranks[local_rank]
        environment = {**(end.job.environment or os.environ), **variables}
        environment.update(RANK=str(rank), LOCAL_RANK=str(local_rank))
        place = {"network": end.invitation.network, "rank": rank, "store_port": end.store_port}
        if end.job.command:  # a `launch.make_child_command` watches its parent itself
            place["launcher_pid"] = os.getpid()
        add_hook(environment, TUNNEL, "dance.sites.inside", place)
        return subprocess.Popen(command, env=environment, start_new_session=True)

    end.running = plan
    end.program.has_met = False
    kills = launch.read_oom_kills()
    try:
        codes, _ = launch.supervise(
            start, len(ranks), partial(_check_plan_continues, end, plan), end.job.restarts
        )
    except _NewPlanError:
        say("the hub has changed the run's sites or settings; starting again")
        end.running = None
        return None
    code = next(filter(None, codes.values()), 0)
    if code < 0 and -code not in launch.STOP_SIGNALS:
        raise DanceError(f"a process of {name} {launch.describe_fatal_signal(-code, kills)}")
    return launch.EXIT_INTERRUPTED if code < 0 else code


def _check_plan_continues(end: End, plan: Plan) -> None:
    _check_open(end, end.plan)
    if not _get_plan(end).continues(plan, end.invitation.name):
        raise _NewPlanError
