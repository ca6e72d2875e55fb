"""Finds ranks that have other rules, or none, before their calls would wait for each other.

A rank with rules announces that in the group's store, and is then *present*. A *silent* peer has not done so.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import torch
import torch.distributed as dist

from dance.distributed.groups.lifetime import interrupt
from dance.distributed.groups.settings_check import (
    check_version_in_store,
    describe_differences,
    gather_settings,
    has_gloo,
)
from dance.distributed.groups.torch_internals import count_collectives, get_store, get_timeout
from dance.errors import VersionError
from dance.integrations.any_program import tags
from dance.integrations.any_program.rules import Rules
from dance.integrations.any_program.scopes import get_current_scope

_LOG = logging.getLogger("dance.integrations")
_ANNOUNCE_S = 10.0  # for a rank to reach the store after its group has connected
_WARN_S = 30.0
_POLL_S = 0.02
_REMEDY = (
    "start every rank under `dance run`, with its PYTHONPATH and DANCE_RULES, or call compress_all at the "
    "same point in all ranks"
)
_GROUPS_WITH_RULES: WeakSet[dist.ProcessGroup] = WeakSet()


def note_new_group(group: dist.ProcessGroup) -> None:
    """If this rank has rules while it makes ``group``, announces that, and expects the same of the others."""
    if group.size() > 1 and get_current_scope() is not None:
        _GROUPS_WITH_RULES.add(group)
        announce(group)


def announce(group: dist.ProcessGroup) -> None:
    """Says in the store of ``group`` that this rank has rules."""
    with suppress(RuntimeError):  # a fake store, or one whose host has ended
        get_store(group).set(_presence_key(group.rank()), "1")


def check_presence(group: dist.ProcessGroup, peers: Iterable[int]) -> None:
    """Raises ValueError, and ends the group's calls at all ranks, if a peer has made it without rules.

    Of a group that is older than the rules nothing can be said: a silent peer may only be late.
    """
    if group not in _GROUPS_WITH_RULES or not _is_connected(group):
        return
    deadline_s = time.monotonic() + _ANNOUNCE_S
    silent_peers = _find_silent_peers(group, list(peers))
    while silent_peers and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        silent_peers = _find_silent_peers(group, silent_peers)
    if silent_peers:
        message = f"compress_all: rank {dist.get_global_rank(group, silent_peers[0])} has no rules; {_REMEDY}"
        abort(group, message)
        raise ValueError(message)


def _presence_key(rank: int) -> str:
    """Returns the key of the store under which ``rank`` announces that it has rules."""
    return f"dance/has_rules/{rank}"


def _is_connected(group: dist.ProcessGroup) -> bool:
    """Returns whether all ranks must have made ``group`` by now. NCCL may connect in its first call."""
    if has_gloo(group):
        return os.environ.get("TORCH_GLOO_LAZY_INIT", "0") == "0"
    return group is dist.group.WORLD and count_collectives() > 0  # counts only those of the default group


def _find_silent_peers(group: dist.ProcessGroup, peers: list[int]) -> list[int]:
    """Returns those ``peers`` that have not announced rules; none if the store is gone."""
    store = get_store(group)
    with suppress(RuntimeError):  # the store's host has ended
        if not store.check([_presence_key(peer) for peer in peers]):
            return [peer for peer in peers if not store.check([_presence_key(peer)])]
    return []


def abort(group: dist.ProcessGroup, message: str) -> None:
    """Logs ``message``, and then makes the calls of ``group`` fail, upon which a launcher stops all."""
    _LOG.error("dance: %s", message)
    if has_gloo(group):
        interrupt(group)


def compare_rules(group: dist.ProcessGroup, rules: Rules, *, has_started: bool) -> None:
    """Raises ValueError at all ranks of a gloo group if their rules differ.

    ``has_started`` says that this rank's call has not waited for the verdict, and so must be made to fail.
    """
    hint = f"compress_all: not all ranks have come to their first large call; if one has no rules, {_REMEDY}"
    warning_timer = threading.Timer(_WARN_S, _LOG.warning, ("dance: %s", hint))
    warning_timer.daemon = True
    warning_timer.start()
    try:
        rules_by_rank = gather_settings(rules.describe(), partial(gather_by_messages, group))
    except VersionError as error:
        _abort_started_calls(group, str(error), has_started=has_started)
        raise
    except RuntimeError as error:
        raise dist.DistBackendError(f"{hint} ({error})") from None
    finally:
        warning_timer.cancel()
    if rules_by_rank is None:  # all are equal
        return
    differences = []
    for name in rules.describe():
        values = describe_differences(rules_by_rank, name, "rank")
        if values:
            differences.append(f"{name}: {values}")
    message = f"compress_all: ranks differ in {'; '.join(differences)}; pass the same at all ranks"
    _abort_started_calls(group, message, has_started=has_started)
    raise ValueError(message)


def _abort_started_calls(group: dist.ProcessGroup, message: str, *, has_started: bool) -> None:
    """Aborts ``group`` if the call of any rank ``has_started``; all ranks call it."""
    with suppress(RuntimeError):  # a peer has aborted first
        started_flags = gather_by_messages(group, torch.tensor([int(has_started)], device="cpu"))
        if started_flags.any():
            abort(group, message)


def gather_by_messages(group: dist.ProcessGroup, values: torch.Tensor) -> torch.Tensor:
    """Returns the vectors of all ranks as rows. Unlike an all-gather it may run beside torch's calls."""
    timeout = get_timeout(group)
    rows = values.repeat(group.size(), 1)
    if group.rank() == 0:
        peers = range(1, group.size())
        receives = [group.recv([rows[peer]], peer, tags.AGREEMENT) for peer in peers]
        for work in receives:
            work.wait(timeout)
        works = [group.send([rows], peer, tags.AGREEMENT) for peer in peers]
    else:
        works = [group.send([values], 0, tags.AGREEMENT), group.recv([rows], 0, tags.AGREEMENT)]
    for work in works:
        work.wait(timeout)
    return rows


def compare_pair_rule(group: dist.ProcessGroup, peer: int, rule: str) -> None:
    """Compares the rules of two ranks before their first message, without waiting for ``peer``.

    The first leaves its rule in the group's store, and the second raises ValueError if it differs.
    """
    check_version_in_store(group)
    rank = group.rank()
    store = get_store(group)
    key = f"dance/pairs/{min(rank, peer)}/{max(rank, peer)}"
    first_entry = store.compare_set(key, "", f"{rank} {rule}").decode()
    first_rank, first_rule = first_entry.split(maxsplit=1)
    if int(first_rank) == peer:
        store.delete_key(key)  # a later group may have the same name
    if first_rule != rule:
        raise make_mismatch_error(rule, rank, first_rule, peer)


def make_mismatch_error(rule: object, rank: int, peer_rule: object, peer: int) -> ValueError:
    """Returns the error for two ranks with different codecs for their messages."""
    return ValueError(
        f"compress_all: ranks differ in pairs: {rule} at rank {rank}, {peer_rule} at rank {peer}; pass the "
        "same at all ranks"
    )
