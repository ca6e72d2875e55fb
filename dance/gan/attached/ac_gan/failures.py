"""Carries an error that a site's request has caused at the G-Node back to that site."""

from __future__ import annotations

import builtins
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from dance.gan.attached.base.role import LOG

_MAX_TEXT_LENGTH = 2000


@dataclass(frozen=True)
class Failure:
    """An exception as it travels."""

    type_name: str  # of its nearest built-in class
    message: str

    def to_exception(self) -> Exception:
        """Returns an exception of the built-in class that is named, or else a RuntimeError."""
        error_type = vars(builtins).get(self.type_name)
        if isinstance(error_type, type) and issubclass(error_type, Exception):
            with suppress(TypeError):  # a few classes need more than a message
                return error_type(self.message)
        return RuntimeError(self.message)


class Failures:
    """The failures that the G-Node has yet to report to their sites."""

    def __init__(self) -> None:
        self._unreported: dict[int, Failure] = {}

    def record(self, site: int, action: str, error: Exception) -> None:
        """Logs that ``action``, such as "forward pass", has failed for ``site``, and keeps the error."""
        text = str(error)[:_MAX_TEXT_LENGTH]
        origin = f"{type(error).__name__} in the generator's {action} for site {site}"
        LOG.warning(f"dance.gan: {origin}, which is raised at that site", exc_info=error)
        builtin_type = next(base for base in type(error).__mro__ if base.__module__ == "builtins")
        failure = Failure(builtin_type.__name__, f"{text}\nattach: rank 0 has logged this {origin}")
        self._unreported.setdefault(site, failure)

    @contextmanager
    def catch(self, site: int, action: str) -> Iterator[None]:
        """Records an exception of a block as a failure of ``site``, and suppresses it."""
        try:
            yield
        except Exception as error:
            self.record(site, action, error)

    def pop(self, site: int) -> Failure | None:
        """Returns the first failure of ``site`` since its last reply."""
        return self._unreported.pop(site, None)
