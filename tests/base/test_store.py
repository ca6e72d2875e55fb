"""The checkpoint store, in a folder that several ranks share."""

import pytest

from dance.base import store
from dance.base.files import make_folder
from dance.errors import DanceError

STORE = store.CheckpointStore("step", "rank", 3)


@pytest.mark.parametrize("num_peers", [1, 3])
def test_a_rank_saves_although_peers_remove_its_empty_folder(num_peers, tmp_path, monkeypatch):
    peers = list(range(1, 1 + num_peers))

    def make_and_lose(folder):
        make_folder(folder)
        if peers:
            STORE.remove(folder, peers.pop())

    monkeypatch.setattr(store, "make_folder", make_and_lose)
    folder = STORE.folder_path(tmp_path, 5)
    STORE.write(folder, 0, {"rank-000.safetensors": b"weights"}, "{}")
    assert not peers
    assert STORE.list_ranks(folder) == {0}
    assert (folder / "rank-000.safetensors").read_bytes() == b"weights"


def test_a_file_in_place_of_the_folder_is_named(tmp_path):
    folder = STORE.folder_path(tmp_path, 5)
    folder.touch()
    with pytest.raises(DanceError, match="a file stands where a folder is needed"):
        STORE.write(folder, 0, {}, "{}")
