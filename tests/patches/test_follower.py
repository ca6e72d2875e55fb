"""Publisher and Follower: the follower ends with the publisher's bits, whatever happened on the way."""

from __future__ import annotations

import copy
import errno
import json
import os
import resource
import shutil
import signal
import threading
import time
import warnings
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import simulated_gpu
import simulated_nccl
import torch
import torch.distributed as dist
from processes import forkserver, run_ranks

from dance.errors import DanceError, PeerError
from dance.patches import Follower, PatchError, Publisher, apply, layout
from dance.patches.index import Index
from dance.patches.locations import Location
from dance.patches.records import Spool

Weights = dict[str, Any]


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "BATCH_NUMEL", 5000)


def weights(seed: int) -> Weights:
    random = np.random.default_rng(seed)
    return {
        "rows": random.standard_normal((300, 70), np.float32),
        "long rows": random.standard_normal((2, 3, 6000), np.float32).astype(np.float16),
        "transposed": random.standard_normal((40, 30), np.float32).T,
        "count": np.array(seed),
        "empty": np.zeros((0, 3), np.float32),
        "special": np.array([np.nan, -0.0, 1e-45, seed], np.float32),
    }


def train(own: Weights, step: int) -> None:
    own["rows"][step] *= 1.001
    own["long rows"][1, 2, step] += 1
    own["transposed"][1, step] += 1
    own["count"] += 1


def bits(own: Any) -> dict[str, bytes]:
    def raw(tensor: Any) -> bytes:
        if isinstance(tensor, np.ndarray):
            return tensor.tobytes()
        return bytes(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy())

    return {name: raw(each) for name, each in (own if isinstance(own, dict) else own.state_dict()).items()}


def published(place: Any, steps: int, **options: Any) -> tuple[Weights, Publisher]:
    own = weights(0)
    publisher = Publisher(own, place, **options)
    publisher.publish()
    advance(own, publisher, steps - 1)
    return own, publisher


def advance(own: Weights, publisher: Publisher, steps: int = 1) -> None:
    for _ in range(steps):
        train(own, publisher.version)
        publisher.publish()


@pytest.fixture(params=["folder", "file", "memory", "http"])
def places(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Any, Any]]:
    """Where the publisher writes, and where followers read."""
    if request.param != "http":
        urls = {
            "folder": tmp_path / "run [1]::é",
            "file": f"file://{tmp_path}/",
            "memory": f"memory:/{tmp_path}",
        }
        yield urls[request.param], urls[request.param]
        return
    pytest.importorskip("aiohttp")
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)
    ) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield tmp_path, f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_followers_join_lag_and_catch_up(places: tuple[Any, Any]) -> None:
    to, source = places
    starts = {
        "prompt": weights(1),
        "lagging": weights(2),
        "pruned away": weights(3),
        "same start": weights(0),
    }
    followers = {name: Follower(own, source) for name, own in starts.items()}
    assert not followers["prompt"].update(timeout=0.02)
    assert followers["prompt"].version is None
    own, publisher = published(to, 1, full_every=4, keep=2)
    full = publisher.bytes_sent
    for follower in followers.values():
        assert follower.update()
    for version in range(2, 15):
        advance(own, publisher)
        for name, period in {"prompt": 1, "lagging": 7, "pruned away": 14, "same start": 2}.items():
            if version % period == 0:
                assert followers[name].update()
                assert (followers[name].version, bits(starts[name])) == (version, bits(own))
    assert not followers["prompt"].update()
    fulls = {name: round(follower.bytes_received / full - 0.2) for name, follower in followers.items()}
    assert fulls == {"prompt": 1, "lagging": 2, "pruned away": 2, "same start": 0}


def test_a_prompt_follower_needs_one_full_version_however_little_is_kept(tmp_path: Path) -> None:
    own, publisher = published(tmp_path, 1, full_every=1, keep=1)
    full, follower = publisher.bytes_sent, Follower(weights(1), tmp_path)
    for _ in range(4):
        follower.update()
        advance(own, publisher)
    assert follower.bytes_received < 1.2 * full
    assert len(list(tmp_path.glob("*.full"))) == 1


def test_pruning_keeps_what_the_index_names_and_foreign_files(tmp_path: Path) -> None:
    (tmp_path / "notes.patch").write_text("mine")
    published(tmp_path, 11, full_every=4, keep=2)
    numbers = {
        kind: sorted(int(path.name[:8]) for path in tmp_path.glob(f"0*.{kind}")) for kind in ("full", "patch")
    }
    assert numbers == {"full": [5, 9], "patch": list(range(5, 12))}
    assert (tmp_path / "notes.patch").read_text() == "mine"


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("moment", range(6))
def test_a_publisher_that_stops_at_any_write(
    moment: int, restart: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writes of a version are its patch, layout, full form and index; the last stops are in pruning."""
    own, publisher = published(tmp_path, 2, full_every=1, keep=1)
    before, other = bits(own), weights(1)
    calls = iter(range(100))

    def stopping(real: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(calls) == moment:
                raise KeyboardInterrupt
            return real(*arguments, **options)

        return call

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", stopping(os.fsync))
        patched.setattr(os, "remove", stopping(os.remove))
        with pytest.raises(KeyboardInterrupt):
            advance(own, publisher)
    follower = Follower(other, tmp_path)
    follower.update()
    assert bits(other) == {2: before, 3: bits(own)}[follower.version or 0]
    publisher = Publisher(own, tmp_path, keep=1) if restart else publisher
    seen = follower.version or 0
    for _ in range(2):
        advance(own, publisher)
        assert follower.update()
        assert bits(other) == bits(own)
        assert follower.version == publisher.version > seen
        seen = publisher.version
    named = {each.name for each in Index.parse((tmp_path / "versions.json").read_bytes(), "").versions}
    assert {path.name.split(".")[0] for path in tmp_path.glob("0000*")} <= named


def test_a_restarted_publisher_may_resume_from_older_or_other_weights(tmp_path: Path) -> None:
    published(tmp_path, 3)
    follower = Follower(other := weights(1), tmp_path)
    follower.update()
    own = dict(reversed(weights(0).items()))
    assert Publisher(own, tmp_path).publish() == 4
    assert follower.update()
    assert bits(other) == bits(own)
    received = follower.bytes_received
    Publisher(own, tmp_path).publish()
    assert follower.update()
    assert (follower.version, follower.bytes_received) == (5, received)


def test_a_second_publisher_stops_the_first(tmp_path: Path) -> None:
    _, first = published(tmp_path, 2)
    published(tmp_path, 1)
    with pytest.raises(DanceError, match="another publisher has written version 3"):
        first.publish()


@pytest.mark.parametrize("harm", ["flip", "cut", "cut at a record", "delete"])
def test_a_damaged_patch_changes_nothing_and_the_next_full_version_heals(harm: str, tmp_path: Path) -> None:
    own, publisher = published(tmp_path, 1, full_every=3)
    follower = Follower(other := weights(1), tmp_path)
    follower.update()
    before = bits(other)
    advance(own, publisher)
    (path,) = tmp_path.glob("*.patch")
    data = path.read_bytes()
    first = 8 + int.from_bytes(data[:8], "little")
    path.write_bytes(
        {"flip": data[:-9] + bytes([data[-9] ^ 1]) + data[-8:], "cut": data[:-3]}.get(harm, data[:first])
    )
    if harm == "delete":
        path.unlink()
    with pytest.raises((PatchError, FileNotFoundError), match="00000002"):
        follower.update()
    assert (follower.version, bits(other)) == (1, before)
    advance(own, publisher, 2)
    assert follower.update()
    assert bits(other) == bits(own)


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1, "versions": []}', "outside"])
def test_a_damaged_index_is_named(text: str, tmp_path: Path) -> None:
    published(tmp_path, 1)
    index = json.loads((tmp_path / "versions.json").read_text())
    index["versions"][0]["token"] = "/../../x"
    (tmp_path / "versions.json").write_text(json.dumps(index) if text == "outside" else text)
    with pytest.raises(PatchError, match=r"versions\.json is damaged"):
        Follower(weights(1), tmp_path).update()


def test_weights_that_changed_at_the_follower_are_restored(tmp_path: Path) -> None:
    own, publisher = published(tmp_path, 2)
    follower = Follower(other := weights(1), tmp_path)
    follower.update()
    other["special"][1] = 0.0
    advance(own, publisher)
    follower.update()
    assert bits(other) == bits(own)


def test_an_update_that_was_interrupted_halfway_heals(tmp_path: Path) -> None:
    own, publisher = published(tmp_path, 1)
    follower = Follower(other := weights(0), tmp_path)
    follower.update()
    advance(own, publisher)
    calls = iter([apply, apply])
    twice = mock.patch("dance.patches.target.apply", lambda *a, **k: next(calls)(*a, **k))
    with twice, pytest.raises(StopIteration):
        follower.update()
    assert follower.version is None
    assert follower.update()
    assert (follower.version, bits(other)) == (2, bits(own))


def test_files_pruned_during_an_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own, publisher = published(tmp_path, 2, full_every=2, keep=1)
    local_path, steps = Location.local_path, iter([3])

    def late(*arguments: Any) -> Any:
        advance(own, publisher, next(steps, 0))
        return local_path(*arguments)

    monkeypatch.setattr(Location, "local_path", late)
    follower = Follower(other := weights(1), tmp_path)
    assert follower.update()
    assert (follower.version, bits(other)) == (5, bits(own))


def model(seed: int, tied: bool = True) -> Any:
    torch.manual_seed(seed)
    nn = torch.nn
    net = nn.Sequential(nn.Embedding(301, 40), nn.BatchNorm1d(40), nn.Linear(40, 301), nn.Linear(301, 1))
    if tied:
        net[2].weight = net[0].weight
    return net


def step(net: Any) -> None:
    net.zero_grad()
    net(torch.arange(8)).square().mean().backward()
    with torch.no_grad():
        for parameter in net.parameters():
            parameter -= 1e-3 * parameter.grad


@pytest.mark.parametrize("form", ["tied", "untied", "without the head", "parameters", "wrapped"])
def test_models_in_bfloat16_from_float32(form: str, tmp_path: Path) -> None:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    net, other = model(0), model(1, tied=form != "untied").bfloat16()
    given = {
        "without the head": {name: each for name, each in other.state_dict().items() if name != "0.weight"},
        "parameters": other.state_dict(keep_vars=True),
        "wrapped": torch.nn.ModuleDict({"module": checkpoint_wrapper(other)}),
    }.get(form, other)
    publisher, follower = Publisher(net, tmp_path, dtype=torch.bfloat16), Follower(given, tmp_path)
    for _ in range(3):
        step(net)
        publisher.publish()
        follower.update()
        assert bits(other) == bits(copy.deepcopy(net).bfloat16())


def test_numpy_publishes_to_torch_in_and_out_of_inference_mode(tmp_path: Path) -> None:
    own = {"a": np.arange(9, dtype=np.float32)}
    with torch.inference_mode():
        other = {"a": torch.zeros(9, dtype=torch.float16)}
        relay = Publisher(other, tmp_path / "relay")
        relay.publish()
    Publisher(own, tmp_path, dtype=np.float16).publish()
    assert Follower(other, tmp_path).update()
    relay.publish()
    assert Follower(last := {"a": np.ones(9, np.float16)}, tmp_path / "relay").update()
    assert last["a"].tolist() == own["a"].tolist()


def test_other_models_are_refused_unchanged(tmp_path: Path) -> None:
    publisher = Publisher(net := model(0, tied=False), tmp_path)
    publisher.publish()
    state = model(1, tied=False).state_dict()
    for given, message in [
        (model(1), "'2.weight' is tied to '0.weight' here"),
        (
            model(1, tied=False).bfloat16(),
            r"'0.weight' is bfloat16\[301, 40\] here, but published as float32",
        ),
        ({f"model.{name}": each for name, each in state.items()}, "'model.0.weight' is not published"),
        ({**state, "more": torch.ones(1)}, "'more' is not published"),
        (dict(list(state.items())[1:]), "'0.weight' is published but missing here"),
    ]:
        before = bits(given)
        with pytest.raises(ValueError, match=message):
            Follower(given, tmp_path).update()
        assert bits(given) == before
    net[3] = torch.nn.Linear(301, 2)
    with pytest.raises(ValueError, match=r"'3\.weight' was added, removed, resized"):
        publisher.publish()
    for wrong, message in [
        ({"keep": 0}, "keep"),
        ({"dtype": "bfloat16"}, "torch.bfloat16"),
        ({"to": None}, "a path, a URL"),
        ({"weights": []}, "a module"),
    ]:
        with pytest.raises(ValueError, match=message):
            Publisher(**{"weights": net, "to": tmp_path, **wrong})


def test_tensors_that_would_be_left_out_or_miscast_are_refused(tmp_path: Path) -> None:
    net, records = model(0), {"w": np.ones(2, [("bfloat16", "u2")])}  # as without ml_dtypes
    for inner in (net, net.state_dict(), tuple(net.parameters())):
        with pytest.raises(ValueError, match=r"tensors in 'inner', a \w+, would be left out"):
            Publisher({"inner": inner, "step": torch.tensor(1)}, tmp_path)
    Publisher({"w": torch.ones(1), "names": ["a"], "0._extra_state": {"x": torch.ones(1)}}, tmp_path)
    for own, dtype in ((net, np.float16), (weights(0), torch.bfloat16), (records, np.float32)):
        with pytest.raises(ValueError, match="cannot cast"):
            Publisher(own, tmp_path, dtype=dtype)
    with pytest.raises(ValueError, match="a folder or a URL, got ''"):
        Publisher(net, "")


def test_a_follower_that_cannot_write_its_weights_says_so(tmp_path: Path) -> None:
    class Copying(torch.nn.Linear):
        def state_dict(self) -> Any:
            return {name: each.clone() for name, each in super().state_dict().items()}

    Publisher(net := Copying(2, 2), tmp_path).publish()
    assert Follower(copy.deepcopy(net), tmp_path).update()
    follower = Follower(Copying(2, 2), tmp_path)
    with pytest.raises(ValueError, match="returns a copy of 'weight'"):
        follower.update()
    assert follower.version is None
    with pytest.raises(ValueError, match=r"got None; math\.inf"):
        follower.update(timeout=None)
    Publisher({"step": np.int64(3)}, tmp_path).publish()
    with pytest.raises(ValueError, match="'step' is read-only"):
        Follower({"step": np.int64(0)}, tmp_path).update()


@pytest.mark.parametrize("places", ["folder", "http"], indirect=True)
def test_stored_versions_in_two_parts_are_followed_and_continued(places: tuple[Any, Any]) -> None:
    """Two ranks have each written their shards of these three versions."""

    def at(version: int) -> Weights:
        values = np.arange(63, dtype=np.float32).reshape(9, 7)
        values += version * (values % 5 == 0)
        return {"rows": values, "columns": -values}

    to, source = places
    shutil.copytree(Path(__file__).parents[1] / "golden" / "two_parts", to, dirs_exist_ok=True)
    followers = [(own, Follower(own, source)) for own in (at(0), at(2))]
    for version in (3, 4):
        if version == 4:
            Publisher(at(4), to, keep=1).publish()
        for own, follower in followers:
            assert follower.update()
            assert (follower.version, bits(own)) == (version, bits(at(version)))
    assert [path.name[:8] for path in to.glob("0000*")] == ["00000004"]


def _without_room(rank: int, folder: Path) -> None:
    own, publisher = published(folder, 1)
    follower = Follower(other := weights(0), folder)
    follower.update()
    advance(own, publisher)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, limits[1]))
    try:
        with pytest.raises(OSError, match="set TMPDIR"):
            follower.update()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (follower.version, bits(other)) == (1, bits(weights(0)))
    assert follower.update()
    assert bits(other) == bits(own)


@pytest.mark.processes
def test_a_follower_without_room_for_a_download_keeps_its_version(tmp_path: Path) -> None:
    run_ranks(_without_room, 1, tmp_path)


def _through_a_group(rank: int) -> None:
    """The follower's weights change once, and its disk is full once."""
    own = weights(rank)
    if rank == 0:
        publisher = Publisher(own, dist.group.WORLD)
        publisher.publish()
        advance(own, publisher, 4)
        return
    follower, expected = Follower(own, dist.group.WORLD), weights(0)

    def fail(_: Any, blocks: Any) -> None:
        next(blocks)
        raise OSError(errno.ENOSPC, "No space")

    for version in range(1, 6):
        own["special"][1] += version == 2
        if version == 3:
            with mock.patch.object(Spool, "write", fail), pytest.raises(OSError, match="No space"):
                follower.update()
            assert follower.version == 2
        else:
            assert follower.update()
            assert (follower.version, bits(own)) == (version, bits(expected))
        train(expected, version)


@pytest.mark.processes
def test_a_follower_in_a_group_recovers_with_the_next_version() -> None:
    run_ranks(_through_a_group, 2)


def _sharded_followers(rank: int, folder: Path) -> None:
    """Rank 0 publishes. Ranks 1 and 2 follow with one sharded model, and all three with replicas of one."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

    def whole(own: Weights) -> dict[str, bytes]:
        return bits({k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in own.items()})

    layout.BATCH_NUMEL = 5000
    net, pair, grid = model(0), DeviceMesh("cpu", [1, 2]), DeviceMesh("cpu", [[0], [1], [2]])
    columns = {
        name: distribute_tensor(each, grid, [Shard(each.ndim - 1) if each.ndim else Replicate(), Replicate()])
        for name, each in model(1, tied=False).state_dict().items()
    }
    followers = [Follower(columns, folder if rank == 0 else folder / "only the first rank reads")]
    assert not followers[0].update(timeout=0.05)
    if rank == 0:
        publishers = [Publisher(net, place, full_every=3) for place in (folder, dist.group.WORLD)]
    else:
        served = fully_shard(model(1), mesh=pair).eval()
        followers.append(Follower(served, dist.group.WORLD))
    for version in range(1, 5):
        step(net)  # the same at all ranks
        if rank == 0:
            for publisher in publishers:
                publisher.publish()
        else:
            assert followers[1].update()
            with torch.no_grad():  # leaves the root's parameters gathered
                assert torch.equal(served(torch.arange(8)), copy.deepcopy(net).eval()(torch.arange(8)))
        if version != 3:
            assert followers[0].update()
            assert (followers[0].version, whole(columns)) == (version, bits(net))
            continue
        for path in folder.glob("00000003-*.patch") if rank == 0 else ():
            path.write_bytes(path.read_bytes()[:-1])
        with pytest.raises(PatchError, match="version 3"):
            followers[0].update()
        assert followers[0].version == 2
    # One pipeline stage, whose vocabulary was padded before it was cut into three.
    local, stage = torch.zeros(128, 40), {}
    for shape, padded in (((301, 40), []), ((384, 40), ["0.weight"])):
        stage["0.weight"] = DTensor.from_local(
            local, grid, [Shard(0), Replicate()], shape=shape, stride=(40, 1)
        )
        follower = Follower(stage, folder, subset=True, padded=padded)
        with nullcontext() if padded else pytest.raises(ValueError, match="give that the padded shape"):
            while not follower.prefetch():
                time.sleep(0.01)
    assert follower.apply()
    assert torch.equal(local, torch.cat([net[0].weight, torch.zeros(83, 40)]).chunk(3)[rank])


@pytest.mark.processes
@pytest.mark.slow
def test_followers_are_sharded_in_their_own_way(tmp_path: Path) -> None:
    run_ranks(_sharded_followers, 3, tmp_path)


def _refusals(rank: int, *_: Any) -> None:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    for src in (0, 3):
        with pytest.raises(ValueError, match=rf"src={src} is not among the group's other ranks \[\]; pass"):
            Follower(weights(0), dist.group.WORLD, src=src)
    with pytest.raises(ValueError, match="sharded; before each version, gather them"):
        Publisher(fully_shard(model(0), mesh=DeviceMesh("cpu", [0])), dist.group.WORLD)


@pytest.mark.processes
def test_a_wrong_src_and_a_sharded_publisher_are_explained() -> None:
    run_ranks(_refusals, 1)


def _killed(rank: int, path: Path, results: Any) -> None:
    """Rank 1 publishes. Follower 0 is killed after two versions, and the publisher after four."""
    store = dist.FileStore(str(path), 3)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=3)
    own = weights(0 if rank else 5)
    if rank == 1:
        publisher = Publisher(own, dist.group.WORLD)
        publisher.publish()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            advance(own, publisher, 3)
        results.put((rank, (bits(own), [str(each.message) for each in caught])))
    else:
        follower = Follower(own, dist.group.WORLD, src=1)
        for _ in range(4 if rank else 2):
            follower.update()
        if rank == 2:
            with pytest.raises(PeerError, match="rank 1 has ended"):
                follower.update()
        results.put((rank, (bits(own), follower.version, follower.bytes_received)))
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.processes
def test_either_side_of_a_process_group_is_killed(tmp_path: Path) -> None:
    context = forkserver()
    results: Any = context.SimpleQueue()
    workers = [context.Process(target=_killed, args=(rank, tmp_path / "store", results)) for rank in range(3)]
    for worker in workers:
        worker.start()
    found = dict(results.get() for _ in workers)
    for worker in workers:
        worker.join()
    last, (warning,) = found[1]
    assert "ranks [0] do not answer" in warning
    assert found[2][:2] == (last, 4)
    assert found[0][1] == 2
    assert found[2][2] < found[0][2] / 10  # it began with the publisher's weights


def _on_a_gpu(rank: int, library: Path, folder: Path) -> None:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor

    simulated_gpu.start(library)
    layout.BATCH_NUMEL = 5000
    net = model(0)
    own = {name: each.cuda() for name, each in net.state_dict().items()}
    other = {name: each.cuda() for name, each in model(1).bfloat16().state_dict().items()}
    mesh = DeviceMesh.from_group(simulated_nccl.new_group(), "cuda")
    shards = {name: DTensor.from_local(each.clone(), mesh) for name, each in other.items()}
    publisher, follower = Publisher(own, folder, dtype=torch.bfloat16), Follower(other, folder)
    for _ in range(3):
        step(net)
        for name, each in net.state_dict().items():
            own[name].copy_(each)
        publisher.publish()
        follower.update()
        assert bits(other) == bits(copy.deepcopy(net).bfloat16())
        Follower(shards, folder).update()
        assert bits({name: each.to_local() for name, each in shards.items()}) == bits(other)
    assert all(each.is_cuda for each in other.values())
    assert simulated_gpu.faults() == []


@pytest.mark.processes
def test_weights_on_a_simulated_gpu(tmp_path: Path) -> None:
    if reason := simulated_gpu.missing():
        pytest.skip(reason)
    run_ranks(_on_a_gpu, 1, simulated_gpu.build(), tmp_path)
