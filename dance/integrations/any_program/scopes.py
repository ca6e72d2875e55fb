"""The calls of `compress_all` that have not been undone. The latest one applies, in all threads."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from dance.integrations.any_program.rules import Rules
from dance.integrations.any_program.traffic import Counter


class Scope(NamedTuple):
    """The rules of one call of `compress_all`, and the counter of what was sent under them."""

    rules: Rules
    counter: Counter


_SCOPES: list[Scope] = []


def open_scope(rules: Rules) -> Scope:
    """Makes ``rules`` apply. Their traffic also counts for the enclosing scope."""
    outer_scope = get_current_scope()
    outer_counter = None if outer_scope is None else outer_scope.counter
    scope = Scope(rules, Counter(outer_counter))
    _SCOPES.append(scope)
    return scope


def close_scope(scope: Scope) -> None:
    """Removes ``scope``, unless it was closed before."""
    with suppress(ValueError):
        _SCOPES.remove(scope)


def get_current_scope() -> Scope | None:
    """Returns the scope that applies, or None."""
    try:
        return _SCOPES[-1]
    except IndexError:  # not tested beforehand, because another thread may close the scope in between
        return None
