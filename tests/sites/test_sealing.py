"""What a site sends once waits in the run's store, where no other site may read or replace it."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

pytest.importorskip("asyncssh")

import dance
from dance.base import site_names
from dance.gan import RunConfig
from dance.gan.one_shot.post import Post, open_post
from dance.sites import invitation
from dance.sites.sealing import seal, unseal

SITES = ["hub", "a", "b"]
SECRET = torch.arange(1.0, 9.0)


@pytest.fixture
def files(tmp_path: Path) -> dict[str, Path]:
    return invitation.create(tmp_path, "127.0.0.1:29500", SITES[1:], {})


def test_only_the_hub_opens_a_seal_and_only_as_what_it_is(files: dict[str, Path]) -> None:
    hub, a, b = (invitation.read(files[name]) for name in SITES)
    sealed = seal(a, b"an expert", "label")
    assert unseal(hub, "a", sealed, "label") == b"an expert"
    assert unseal(hub, "hub", seal(hub, b"its own", "label"), "label") == b"its own"
    assert sealed != seal(a, b"an expert", "label")
    assert [unseal(b, site, sealed, "label") for site in SITES] == [None] * 3
    assert [unseal(hub, site, sealed, "label") for site in ("b", "withdrawn")] == [None] * 2
    assert unseal(hub, "a", sealed, "another") is None
    assert [unseal(hub, "a", sealed[:end], "label") for end in (3, 13, -1)] == [None] * 3


def test_the_store_has_no_values_of_a_site_whose_key_may_change(
    files: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / site_names.PLAN_FILE).write_text(json.dumps({"ranks": SITES, "withdrawn": []}))
    monkeypatch.setenv(site_names.FOLDER_VARIABLE, str(tmp_path))
    store: dict[str, bytes] = {}
    meeting = SimpleNamespace(
        nodes=[0, 1], post=store.__setitem__, read=store.get, poll=lambda: [None], measure_silence_s=int
    )

    def open_at(site: str, node: int) -> Post:
        monkeypatch.setenv(site_names.INVITATION_VARIABLE, str(files[site]))
        config = RunConfig(algorithm="experts", d_nodes=2)
        session: Any = SimpleNamespace(config=config, meeting=meeting, nodes=[node], run_id="r", output=None)
        session.stop = SimpleNamespace(is_requested=False)
        return open_post(session)

    def send_as_node_1(site: str) -> None:
        open_at(site, 1).send(1, 0, "generator", {"expert": dance.encode(SECRET, "none")})

    hub = open_at("hub", 0)
    send_as_node_1("b")
    assert hub.collect("generator") == {}
    invitation.change(files["hub"], invitation.read(files["hub"]), ["a"], {}, ["a"], tmp_path)
    send_as_node_1("a")
    assert SECRET.numpy().tobytes() not in b"".join(store.values())
    assert SECRET.numpy().tobytes() in bytes(hub.collect("generator")[1].packets[0])
