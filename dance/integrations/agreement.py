"""Lets ranks that are at different steps agree through the rendezvous store, without a collective."""

from __future__ import annotations

import atexit
import threading
import time
from contextlib import suppress

from dance.distributed.torch_internals import PrefixStore, Store

PATIENCE_S = 10.0  # how long a rank waits for others that should be as far as it is
ANSWER_S = 20.0  # how long it waits for the others' threads
POLL_S = 1.0  # between two looks for an interruption
_LOOK_S = 0.02  # between two looks for a decision


class Meetings:
    """Finds out whether all ``world`` ranks make a call that a program may also make at one rank alone."""

    def __init__(self, store: Store, world: int) -> None:
        self._store, self._world = store, world
        self._missed: dict[str, str] = {}  # by call: the last moment at which not all ranks came
        self._last: dict[str, bool] = {}  # the answers of the latest moments

    def all_come(self, call: str, moment: str, lag_s: float) -> bool:
        """Returns whether all ranks reach ``moment``, at most ``lag_s`` and `PATIENCE_S` after this one.

        All that do reach it get the same answer. If some rank never made the last such ``call``, this one
        does not wait again.
        """
        if moment in self._last:  # a second call must not count as another rank
            return self._last[moment]
        store, world, missed = self._store, self._world, self._missed.pop(call, None)
        waits = missed is None or store.add(missed, 0) >= world
        end_s, answer = time.monotonic() + waits * (lag_s + PATIENCE_S), f"{moment}/all"
        is_last = store.add(moment, 1) == world
        while not is_last and time.monotonic() < end_s and not store.check([answer]):
            time.sleep(_LOOK_S)
        came = store.compare_set(answer, "", str(is_last)) == b"True"
        self._last = dict([*self._last.items()][-3:]) | {moment: came}
        if not came:
            self._missed[call] = moment
        return came


class Interruptions:
    """Turns a request at any rank, such as a signal, into one step at which all ranks act on it.

    A thread answers for this rank, whose training may be waiting for a message of a slower one. Each rank
    offers the step that it is taking, and all act after the latest.
    """

    def __init__(self, store: Store, rank: int, world: int) -> None:
        self._store, self._rank, self._world = store, rank, world
        self._asked: list[str] = []
        self._step = 0
        self._offered: int | None = None
        self._decision: tuple[str, int] | None = None
        self._lock = threading.Lock()
        self._decided, self._acted, self._closed = (threading.Event() for _ in range(3))
        self._thread = threading.Thread(target=self._listen, name="dance-interruptions", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # the thread must not wake up in an interpreter that is gone

    def request(self, reason: str) -> None:
        """Asks all ranks to act soon; a signal handler may call it."""
        if reason not in self._asked:
            self._asked.append(reason)

    def stepped(self) -> str | None:
        """Counts a step, and returns the reason of a request if all ranks act on it now."""
        with self._lock:
            self._step += 1
            may_be_due = self._offered is not None and self._step >= self._offered
        if not self._thread.is_alive():  # the store is lost, so this rank can only act alone
            return self._asked.pop(0) if self._asked else None
        if not may_be_due:
            return None
        self._decided.wait()
        if self._decision is None or self._step < self._decision[1]:
            return None
        reason, self._offered = self._decision[0], None
        if reason in self._asked:
            self._asked.remove(reason)
        self._decided.clear()
        self._acted.set()
        return reason

    def close(self) -> None:
        """Stops the thread."""
        atexit.unregister(self.close)
        self._closed.set()
        self._acted.set()
        self._thread.join(POLL_S)

    def _listen(self) -> None:
        number = 0
        with suppress(RuntimeError):
            while not self._closed.wait(POLL_S):
                store = PrefixStore(str(number), self._store)
                if self._asked:
                    store.compare_set("reason", "", self._asked[0])
                if store.check(["reason"]):
                    self._decision = store.get("reason").decode(), self._agree(store)
                    self._decided.set()
                    self._acted.wait()
                    self._acted.clear()
                    number, self._decision = number + 1, None
        self._decided.set()

    def _agree(self, store: Store) -> int:
        """Returns the step after which all ranks act; 0, for at once, if one does not answer."""
        with self._lock:
            self._offered = self._step + 1
        store.set(str(self._rank), str(self._offered))
        keys, end_s = [str(rank) for rank in range(self._world)], time.monotonic() + ANSWER_S
        while not (is_whole := store.check(keys)) and time.monotonic() < end_s:
            time.sleep(_LOOK_S)
        latest = max(int(store.get(key)) for key in keys) if is_whole else 0
        return int(store.compare_set("step", "", str(latest)))
