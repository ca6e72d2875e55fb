"""Publishers and followers through a folder, an S3 server and a web server, with faults on the way."""

from __future__ import annotations

import errno
import json
import logging
import math
import os
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import fsspec
import numpy as np
import pytest
import store_servers
from processes import HANGS_S
from store_servers import SECRET, Place

from dance.base import progress
from dance.errors import DanceError
from dance.patches import Follower, PatchError, Publisher, downloads, layout, locations
from dance.patches.index import Index, Version

pytestmark = [pytest.mark.slow]
Weights = dict[str, Any]


@pytest.fixture(params=["folder", "s3", "http"])
def place(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    monkeypatch.setattr(layout, "BATCH_NUMEL", 20_000)
    monkeypatch.setattr(locations, "_BLOCK_NBYTES", 1 << 16)
    with store_servers.opened(request.param, tmp_path, monkeypatch) as found:
        yield found


def only(*kinds: str) -> Any:
    return pytest.mark.parametrize("place", kinds, indirect=True)


def weights(seed: int) -> Weights:
    return {"w": np.random.default_rng(seed).standard_normal(50_000, np.float32)}


class Training:
    def __init__(self, place: Place, steps: int = 1, **options: Any) -> None:
        self.weights = weights(0)
        self.publisher = Publisher(self.weights, place.to, storage_options=place.writing, **options)
        self.advance(steps)

    def advance(self, steps: int = 1) -> None:
        for _ in range(steps):
            self.weights["w"][self.publisher.version :: 100] += 1
            self.publisher.publish()


class Serving:
    def __init__(self, place: Place) -> None:
        self.weights = weights(1)
        self.follower = Follower(self.weights, place.source, storage_options=place.reading)

    def reaches(self, training: Training, timeout: float = 0.0) -> bool:
        assert self.follower.update(timeout)
        is_equal = self.weights["w"].tobytes() == training.weights["w"].tobytes()
        return is_equal and self.follower.version == training.publisher.version


def test_names_are_no_patterns_and_neighbours_stay(place: Place) -> None:
    """The place is `run [1]*`, and as a pattern it would match `run 1`."""
    neighbour = f"{place.root.replace('[1]*', '1')}/00000001-00000000.0.full"
    place.files.makedirs(neighbour.rpartition("/")[0], exist_ok=True)
    place.files.pipe_file(neighbour, b"theirs")
    assert Serving(place).reaches(Training(place, 3, full_every=1, keep=1))
    assert len(place.names(".full")) == 1
    assert place.files.cat_file(neighbour) == b"theirs"


@only("s3", "http")
@pytest.mark.parametrize("fault", ["503", "429", "dropped", "cut", "silent"])
def test_a_download_that_fails_is_repeated(place: Place, fault: str) -> None:
    training, serving = Training(place), Serving(place)
    place.server.faults[".full"] = ["cut", fault, "cut"]
    assert serving.reaches(training, timeout=HANGS_S)
    assert not place.server.faults[".full"]


@only("http")
def test_a_server_without_lengths_may_close_early(place: Place) -> None:
    training, serving = Training(place), Serving(place)
    place.server.faults[".full"] = ["closed early"] * 2
    with pytest.raises(OSError, match="truncated"):
        serving.follower.update()
    assert serving.reaches(training, timeout=HANGS_S)


@only("s3", "http")
@pytest.mark.parametrize("fault", ["503", "403", "dropped", "cut"])
@pytest.mark.parametrize("file", ["versions.json", ".layout", ".full"])
def test_errors_are_oserrors_without_secrets_and_change_nothing(
    place: Place, fault: str, file: str, caplog: pytest.LogCaptureFixture
) -> None:
    training, serving = Training(place), Serving(place)
    place.server.faults[file] = [fault] * 100
    with pytest.raises(OSError, match=file) as caught:
        serving.follower.update()
    assert type(caught.value) is not FileNotFoundError
    assert SECRET not in "".join(traceback.format_exception(caught.value)) + caplog.text
    assert serving.weights["w"].tobytes() == weights(1)["w"].tobytes()
    place.server.faults[file] = [fault] * 2
    assert serving.reaches(training, timeout=HANGS_S)


@only("http")
@pytest.mark.released
@pytest.mark.parametrize("fault", ["503", "dropped"])
def test_a_failed_request_logs_no_secret(place: Place, fault: str, caplog: pytest.LogCaptureFixture) -> None:
    training, serving = Training(place), Serving(place)
    for file in ("versions.json", ".layout", ".full"):
        place.server.faults[file] = [fault] * 2
    assert SECRET in place.source
    assert serving.reaches(training, timeout=HANGS_S)
    assert not any(place.server.faults.values())
    assert SECRET not in caplog.text


@only("s3", "http")
def test_timeout_ends_the_call_and_the_download_goes_on(
    place: Place, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(downloads, "_GRACE_S", 0.05)
    monkeypatch.setattr(progress, "_MIN_PAUSE_S", 0.0)
    monkeypatch.setattr(progress, "_MAX_PAUSE_S", 0.0)
    training, serving = Training(place), Serving(place)
    place.server.faults[".full"] = ["held"]
    while place.server.faults[".full"]:
        assert not serving.follower.update(timeout=0.01)
    assert not serving.follower.prefetch()
    assert serving.follower.version is None
    place.server.released.set()
    training.advance()
    assert serving.reaches(training, timeout=math.inf)
    assert place.server.sent[".full"] < training.publisher.bytes_sent
    printed = capsys.readouterr().err
    assert "downloading version 1 from" in printed
    assert SECRET not in printed


@only("http")
def test_prefetch_does_not_offer_a_full_version_whose_patches_are_on_their_way(place: Place) -> None:
    training, serving = Training(place, 3), Serving(place)
    place.server.faults[".patch"] = ["held"]
    while place.server.faults[".patch"]:
        assert not serving.follower.prefetch()
        threading.Event().wait(0.01)
    assert not serving.follower.prefetch()
    place.server.released.set()
    while not serving.follower.prefetch():
        threading.Event().wait(0.01)
    assert serving.follower.apply()
    assert (serving.follower.version, serving.weights["w"].tobytes()) == (3, training.weights["w"].tobytes())


def test_apply_needs_no_store(place: Place) -> None:
    training, serving = Training(place), Serving(place)
    assert not serving.follower.apply()
    while not serving.follower.prefetch():
        threading.Event().wait(0.01)
    assert (serving.follower.version, serving.weights["w"].tobytes()) == (None, weights(1)["w"].tobytes())
    for name in place.names(""):
        place.files.rm_file(f"{place.root}/{name}")
    assert serving.follower.apply()
    assert (serving.follower.version, serving.weights["w"].tobytes()) == (1, training.weights["w"].tobytes())


def test_a_stale_index_takes_nobody_back_but_a_new_run_does(place: Place) -> None:
    path, training, serving = f"{place.root}/versions.json", Training(place), Serving(place)
    stale = place.files.cat_file(path)
    training.advance(2)
    assert serving.reaches(training)
    place.files.pipe_file(path, stale)
    assert not serving.follower.update()
    training.advance()
    assert serving.reaches(training)
    assert serving.follower.version == 4
    place.files.rm_file(path)
    assert serving.reaches(Training(place))
    assert serving.follower.version == 1


@pytest.mark.parametrize("harm", ["deleted", "cut"])
@pytest.mark.parametrize("file", ["versions.json", ".layout", ".full", ".patch"])
def test_the_next_full_version_heals_a_lost_file(place: Place, file: str, harm: str) -> None:
    training, prompt = Training(place, full_every=3), Serving(place)
    assert prompt.reaches(training)
    training.advance(2)
    path = f"{place.root}/{place.names(file)[0]}"
    place.files.rm_file(path) if harm == "deleted" else place.files.pipe_file(path, b"{")
    training.advance()
    assert prompt.reaches(training)
    assert Serving(place).reaches(training)


def test_a_damaged_full_version_is_bypassed(place: Place) -> None:
    training = Training(place, 3, full_every=2)
    first, second = (f"{place.root}/{name}" for name in place.names(".full"))
    place.files.pipe_file(second, place.files.cat_file(second)[:-1] + b"?")
    assert Serving(place).reaches(training)
    place.files.pipe_file(first, b"<html>Please log in</html>")
    with pytest.raises(PatchError, match="version 3"):
        Serving(place).follower.update(timeout=HANGS_S)


@only("folder", "s3")
@pytest.mark.parametrize("earlier", [0, 1])
def test_of_two_publishers_one_is_refused_for_good(
    place: Place, earlier: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have written their files before either commits, and on S3 both have read the index, too."""
    Training(place, earlier)
    rivals, barrier = [Training(place, 0), Training(place, 0)], threading.Barrier(2, timeout=HANGS_S)
    rivals[1].weights["w"] *= 2
    name = "replace" if place.is_s3 else "replace_checked"
    plain = getattr(locations.Location, name)

    def together(self: Any, file: str, *arguments: Any, **options: Any) -> Any:
        if file == "versions.json":
            barrier.wait()
        return plain(self, file, *arguments, **options)

    with monkeypatch.context() as patched, ThreadPoolExecutor(2) as pool:
        patched.setattr(locations.Location, name, together)
        errors = [each.exception() for each in [pool.submit(rival.advance) for rival in rivals]]
    assert sorted(type(error).__name__ for error in errors) == ["DanceError", "NoneType"]
    winner, loser = rivals if errors[1] else rivals[::-1]
    assert Serving(place).reaches(winner)
    with pytest.raises(DanceError, match="another publisher"):
        loser.advance()
    winner.advance()
    assert len(place.names(".full")) == earlier + 1
    assert Serving(place).reaches(winner)


@only("folder")
def test_a_full_disk_loses_nothing(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    training, fsync = Training(place, full_every=1), os.fsync
    room, published = 1.5 * training.publisher.bytes_sent, training.weights["w"].tobytes()

    def limited(handle: int) -> None:
        if sum(path.stat().st_size for path in Path(place.root).iterdir()) > room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        fsync(handle)

    monkeypatch.setattr(os, "fsync", limited)
    with pytest.raises(OSError, match="No space"):
        training.advance()
    assert len(place.names(".full")) == 1
    serving = Serving(place)
    assert serving.follower.update()
    assert (serving.follower.version, serving.weights["w"].tobytes()) == (1, published)
    room *= 2
    training.advance()
    assert Serving(place).reaches(training)


@only("s3")
@pytest.mark.parametrize("denied", ["", "delete", "list delete"])
def test_least_privileges_suffice(place: Place, denied: str, caplog: pytest.LogCaptureFixture) -> None:
    """No key may touch the bucket itself. Without permission to list, S3 answers 403 for a missing file."""
    place.server.denied = {"bucket", *denied.split()}
    serving = Serving(place)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(serving.follower.update, HANGS_S / 3)
        training = Training(place, 1, full_every=1, keep=1)
        assert first.result()
    training.advance(2)
    assert serving.reaches(training)
    place.server.denied = set()
    assert len(place.names(".full")) == (3 if "delete" in denied else 1)
    assert caplog.text.count("cannot delete") == ("delete" in denied)


@only("s3")
def test_failed_and_abandoned_uploads_leave_nothing(place: Place) -> None:
    bucket, _, prefix = place.root.partition("/")
    for key in (f"{prefix}/00000001-00000000.0.full", f"{prefix}/theirs"):
        place.files.call_s3("create_multipart_upload", Bucket=bucket, Key=key)
    training = Training(place)
    uploads = place.files.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=prefix)["Uploads"]
    assert [each["Key"] for each in uploads] == [f"{prefix}/theirs"]
    for file in (".patch", "versions.json"):
        place.server.faults[f"PUT {file}"] = ["503"] * 100
        with pytest.raises(OSError, match="503"):
            training.advance()
        place.server.faults.clear()
        training.advance()
        assert Serving(place).reaches(training)
    assert [name[:8] for name in place.names(".full")] == ["00000002", "00000003"]


def test_a_wrong_address_is_named(place: Place, caplog: pytest.LogCaptureFixture) -> None:
    Training(place)
    follower = Serving(replace(place, source=place.source.replace("run", "rnu"))).follower
    assert not follower.update()
    assert not follower.update(timeout=0.05)
    assert [record.levelno for record in caplog.records if "rnu" in record.message] == [logging.WARNING]
    assert SECRET not in caplog.text
    if place.is_s3:
        wrong = replace(place, to="s3://modles/run", source="s3://modles/run")
        with pytest.raises(FileNotFoundError, match="NoSuchBucket"):
            Training(wrong)
        assert not Serving(wrong).follower.update()
        assert "nothing is published at s3://modles/run" in caplog.text
        assert not place.files.exists("modles")
    elif place.source.startswith("http"):
        with pytest.raises(ValueError, match="publish to the folder"):
            Publisher(weights(0), place.source)
        with pytest.raises(ValueError, match=r"^the URL has no valid host"):
            Follower(weights(0), f"http://user:{SECRET}/1@127.0.0.1")


class Link(fsspec.AbstractFileSystem):
    """Reads a folder, and tells `carried` each time; a file that is deleted meanwhile fails, as on S3."""

    carried: Any = None

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        return {"name": path, "size": os.path.getsize(path), "type": "file"}

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        data = Path(path).read_bytes()[start:end]
        type(self).carried(0 if path.endswith(".json") else len(data))
        return data


@only("folder")
@pytest.mark.parametrize(("keep", "speed"), [(None, 1.2), (None, 3.0), (2, 1.2), (None, 0.3)])
def test_a_late_follower_catches_up_if_its_link_carries_the_patches(
    place: Place, keep: int | None, speed: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Time is counted in bytes: the link carries ``speed`` times those of the patches."""
    monkeypatch.setattr(locations, "_BLOCK_NBYTES", 1 << 13)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    fsspec.register_implementation("link", Link, clobber=True)
    monkeypatch.setattr(Link, "protocol", "link")
    training, credit = Training(place, 0, full_every=3, keep=keep), 0.0

    def advance() -> int:
        training.weights["w"][training.publisher.version % 20 :: 20] *= 1.5
        training.publisher.publish()
        return json.loads(Path(place.root, "versions.json").read_text())["versions"][-1]["patch"] or 0

    def carried(nbytes: int) -> None:
        nonlocal credit
        credit += nbytes / speed
        while credit > patch:
            credit -= advance()

    patch = max(advance() for _ in range(30))
    assert os.path.getsize(Path(place.root, place.names(".full")[0])) > 15 * patch
    monkeypatch.setattr(Link, "carried", carried)
    serving = Serving(replace(place, source=f"link://{place.root}"))
    if keep or speed < 1:
        with pytest.raises(OSError, match=r"leave the Publisher's `keep` unset, or publish less often"):
            all(serving.follower.update() for _ in range(100))
        return
    for _ in range(100):
        serving.follower.update()
        if serving.follower.version == training.publisher.version:
            break
    assert serving.weights["w"].tobytes() == training.weights["w"].tobytes()
    assert len(place.names(".full")) <= 4


@pytest.mark.parametrize("ratio", [3, 330, 900, 10**6])
def test_what_is_kept_outlasts_a_download_and_stays_bounded(ratio: int) -> None:
    """A full version has the bytes of ``ratio`` patches."""
    index, replaced = Index(), dict[int, int]()
    for number in range(1, min(3 * ratio + 200, 2100), 1):
        full = ratio if number % 50 == 1 else None
        new = Version(number=number, token="0" * 8, layout="0" * 32, digest="", patch=1, full=full)
        if full is None:  # which deletes nothing
            index = replace(index, versions=(*index.versions, new))
            continue
        index = index.add_version(new, None)
        replaced.setdefault(index.lasting[0], number) if len(index.lasting) == 2 else None
        stored = {each.number for each in index.versions if each.full}
        assert all(old in stored for old, at in replaced.items() if number - at < min(ratio, 1000))
        assert all(each.patch for each in index.versions if each.number > min(stored))
        assert len(stored) <= 4
        assert len(index.versions) <= 2 * (min(ratio, 1000) + 50)
    assert replaced
