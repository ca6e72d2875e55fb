"""Lets ranks that are at different steps agree through the rendezvous store, without a collective.

A *moment* is a key that names a point of the run, such as a save after step 40. Each rank that reaches it
adds 1 to that key.
"""

from __future__ import annotations

import atexit
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from dance.distributed.groups.torch_internals import PrefixStore, Store

PATIENCE_S = 10.0  # how long a rank waits for others that should be as far as it is
ANSWER_S = 20.0  # how long it waits for the others' threads
POLL_S = 1.0  # between two looks for an interruption
_KEY_POLL_S = 0.02
_KEPT_ANSWERS = 4
_AT_ONCE = 0  # the step of a decision that not all ranks have taken part in


def _wait_for_keys(store: Store, keys: list[str], timeout_s: float) -> bool:
    """Returns whether all ``keys`` are set in time. Unlike `Store.wait`, it blocks no other thread."""
    deadline_s = time.monotonic() + timeout_s
    while not store.check(keys):
        if time.monotonic() >= deadline_s:
            return False
        time.sleep(_KEY_POLL_S)
    return True


class Meetings:
    """Finds out whether all ``world`` ranks make a call that a program may also make at one rank alone."""

    def __init__(self, store: Store, world: int) -> None:
        self._store = store
        self._world = world
        self._missed_moments: dict[str, str] = {}  # by call: the last moment at which not all ranks came
        self._answers: dict[str, bool] = {}  # of the latest moments

    def all_ranks_arrive(self, call: str, moment: str, lag_s: float) -> bool:
        """Returns whether all ranks reach ``moment``, at most ``lag_s`` and `PATIENCE_S` after this one.

        All that do reach it get the same answer. If some rank never made the last such ``call``, this one
        does not wait again.
        """
        if moment in self._answers:  # a second call must not count as another rank
            return self._answers[moment]
        missed_moment = self._missed_moments.pop(call, None)
        expects_all = True
        if missed_moment is not None:  # the others may only have been late
            num_arrivals = self._store.add(missed_moment, 0)  # reads the counter
            expects_all = num_arrivals >= self._world
        answer_key = f"{moment}/all"
        is_last_rank = self._store.add(moment, 1) == self._world
        if expects_all and not is_last_rank:
            _wait_for_keys(self._store, [answer_key], lag_s + PATIENCE_S)
        # The first answer stands: that of the last rank to come, or of one that has given up.
        all_came = self._store.compare_set(answer_key, "", str(is_last_rank)) == b"True"
        self._answers[moment] = all_came
        if len(self._answers) > _KEPT_ANSWERS:
            oldest_moment = next(iter(self._answers))
            del self._answers[oldest_moment]
        if not all_came:
            self._missed_moments[call] = moment
        return all_came


@dataclass(frozen=True)
class _Decision:
    """All ranks act on ``reason`` after ``step``."""

    reason: str
    step: int


class Interruptions:
    """Turns a request at any rank, such as a signal, into one step at which all ranks act on it.

    A thread answers for this rank, whose training may be waiting for a message of a slower one. Each rank
    offers the step that it is taking, and all act after the latest.

    Attributes:
        all_answered: Whether all ranks know of the request that `count_step` has last returned.
    """

    def __init__(self, store: Store, rank: int, world: int) -> None:
        self.all_answered = True
        self._store = store
        self._rank = rank
        self._world = world
        self._requests: list[str] = []
        self._step = 0
        self._offered_step: int | None = None
        self._decision: _Decision | None = None
        self._lock = threading.Lock()
        self._decided = threading.Event()  # the thread has stored a decision, or has ended
        self._acted = threading.Event()  # the training has taken that decision
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="dance-interruptions", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # the thread must not wake up in an interpreter that is gone

    def request(self, reason: str) -> None:
        """Asks all ranks to act soon; a signal handler may call it."""
        if reason not in self._requests:
            self._requests.append(reason)

    def count_step(self) -> str | None:
        """Counts a step, and returns the reason of a request if all ranks act on it now."""
        with self._lock:
            self._step += 1
            may_be_due = self._offered_step is not None and self._step >= self._offered_step
        if not self._thread.is_alive():  # the store is lost, so this rank can only act alone
            self.all_answered = False
            return self._requests.pop(0) if self._requests else None
        if not may_be_due:
            return None
        self._decided.wait()
        decision = self._decision
        if decision is None or self._step < decision.step:
            return None
        self.all_answered = decision.step != _AT_ONCE
        self._offered_step = None
        if decision.reason in self._requests:
            self._requests.remove(decision.reason)
        self._decided.clear()
        self._acted.set()
        return decision.reason

    def close(self) -> None:
        """Stops the thread."""
        atexit.unregister(self.close)
        self._closed.set()
        self._acted.set()
        self._thread.join(POLL_S)

    def _listen(self) -> None:
        """Publishes this rank's requests and answers those of all ranks, while the store lasts."""
        num_decisions = 0
        with suppress(RuntimeError):
            while not self._closed.wait(POLL_S):
                store = PrefixStore(str(num_decisions), self._store)
                if self._requests:
                    store.compare_set("reason", "", self._requests[0])
                if not store.check(["reason"]):
                    continue
                reason = store.get("reason").decode()  # the first request of any rank
                self._decision = _Decision(reason, self._agree_on_step(store))
                self._decided.set()
                self._acted.wait()
                self._acted.clear()
                self._decision = None
                num_decisions += 1
        self._decided.set()

    def _agree_on_step(self, store: Store) -> int:
        """Offers this rank's next step, and returns the latest offer; `_AT_ONCE` if one is missing.

        The first rank to store its result decides for all.
        """
        with self._lock:
            self._offered_step = self._step + 1
        store.set(str(self._rank), str(self._offered_step))
        offer_keys = [str(rank) for rank in range(self._world)]
        step = _AT_ONCE
        if _wait_for_keys(store, offer_keys, ANSWER_S):
            step = max(int(store.get(key)) for key in offer_keys)
        return int(store.compare_set("step", "", str(step)))
