"""The key-value store in which ranks leave notes for each other, with or without `Members`."""

from __future__ import annotations

from collections.abc import Sequence

from dance.distributed.members import Members, NoteStore
from dance.distributed.torch_internals import PrefixStore, get_store
from dance.gan.attached.cluster.private_world import find_script_group


def open_notes(rank: int, members: Members | None) -> NoteStore:
    """Each rank calls it once in `attach`."""
    return _DefaultGroupStore(rank) if members is None else members.notes(lasting=True)


class _DefaultGroupStore:
    """Strings in the store of the default group, apart from those of other calls of `attach`."""

    def __init__(self, rank: int) -> None:
        store = get_store(find_script_group())
        attach_count = store.add(f"dance/gan/count/{rank}", 1)
        self._store = PrefixStore(f"dance/gan/{attach_count}", store)

    def set(self, key: str, text: str | bytes) -> None:
        self._store.set(key, text)  # type: ignore[arg-type]

    def take(self, key: str) -> bytes | None:
        if not self._store.check([key]):
            return None
        value = self._store.get(key)
        self._store.delete_key(key)
        return value

    def get_all(self, keys: Sequence[str]) -> list[str]:
        """Returns the values of ``keys``, which all ranks have set in `attach`."""
        return [value.decode() for value in self._store.multi_get(list(keys))]
