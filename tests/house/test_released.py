"""The files of every release open whole; test_released_training.py has those in the archives.

test_released_runs.py has the adversarial runs of `dance train`.
"""

from __future__ import annotations

import json
import lzma
import pickle
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from ports import reserved_port
from processes import HANGS_S, run_ranks
from released import (
    attached,
    attached_gans,
    contents,
    generators,
    histories,
    invitations,
    low_rank,
    patches,
    policies,
    repeats,
    run_states,
    runs,
    states,
    trainers,
)
from safetensors.torch import load_file
from tiers import slow_except
from trainers import at_ranks

import dance
from dance.gan.builtin.output import checkpoint
from dance.gan.one_shot import container
from dance.patches import Follower, Publisher, apply

pytestmark = [pytest.mark.processes, pytest.mark.released]

ROOT = Path(__file__).parents[1] / "released"
RELEASED = repeats.list_releases(ROOT)


def name_case(value: object) -> str | None:
    return str(value.relative_to(ROOT)) if isinstance(value, Path) else None


def list_holders(*patterns: str) -> list[Path]:
    """Returns the releases that have such files, but for those that only repeat the files of another."""
    releases = {}
    for release in RELEASED:
        paths = (path for pattern in patterns for path in release.glob(pattern) if path.is_file())
        if files := frozenset(path.resolve() for path in paths):
            releases.setdefault(files, release)
    return list(releases.values())


def each_holder(*patterns: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("release", list_holders(*patterns), ids=name_case)


GENERATORS = list_holders("generators/**/*")
TRAINERS = list_holders("attached/**/*")
ATTACHED_GANS = [
    (release, way)
    for way in (*attached_gans.LAYOUTS, *attached_gans.METHODS)
    for release in list_holders(f"attached_gans/{way}-*.pt")
]


@each_holder("states-*")
def test_snapshots_go_on_with_all_that_was_owed(release: Path) -> None:
    """Elements are of about 1. Where a state is lost 0.006 or more is missing, else 0.0003 at most."""
    for missing in run_ranks(states.go_on, 2, str(release)):
        assert missing.keys() == states.KINDS.keys()
        assert max(missing.values()) < 1e-3, missing


@each_holder("codecs.json")
def test_tables_open(release: Path) -> None:
    table = dance.policy.Table(release / "codecs.json")
    assert json.loads(table.calibration.to_json()) == json.loads((release / "codecs.json").read_text())


@each_holder("generator.pickle")
def test_a_pickled_generator_is_that_of_its_run(release: Path) -> None:
    generator = pickle.loads((release / "generator.pickle").read_bytes())
    expected = dance.gan.load_generator(release / "runs" / "adaptive").sample(4, seed=1)
    assert torch.equal(generator.sample(4, seed=1), expected)


@each_holder("trainers-*", "checkpoints/**/*")
def test_pickles_snapshots_and_checkpoints_go_on(release: Path, tmp_path: Path) -> None:
    shutil.copytree(
        release, tmp_path / "release", ignore=shutil.ignore_patterns("runs", "generators", "*.xz")
    )
    first, second = run_ranks(trainers.go_on, 2, str(tmp_path / "release"))
    assert {kind for kind, _ in first} == trainers.BOUNDS.keys()
    for key in first:
        for now, then in (first[key], second[key]):
            assert np.abs(now - then).max() < trainers.BOUNDS[key[0]], key
        assert key[0] == "gossip" or np.array_equal(first[key][0], second[key][0]), key


@each_holder("policies-*")
@pytest.mark.skipif(np.__version__ < "2", reason="NumPy 1 does not open the pickles of NumPy 2")
def test_pickled_meters_and_policies_go_on(release: Path) -> None:
    run_ranks(policies.go_on, 2, release)


@pytest.fixture(params=slow_except(GENERATORS, GENERATORS[0]), ids=name_case)
def drawn(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_thread: None
) -> dict[str, Any]:
    """What the generators of a release drew; the test runs in a copy of their folder."""
    shutil.copytree(request.param / "generators", tmp_path / "generators")
    monkeypatch.chdir(tmp_path / "generators")
    with np.load("drawn.npz") as file:
        return dict(file)


def assert_same_images(now: Any, then: Any) -> None:
    np.testing.assert_allclose(now, then, rtol=0, atol=1e-3)  # an eighth of one of 255 levels


def test_generators_draw_the_same(drawn: dict[str, Any]) -> None:
    assert len(drawn) >= 5
    for run, then in drawn.items():
        assert_same_images(generators.drawn(run), then)
        assert generators.dance("sample", run, "-n", 3, "--out", f"sample-{run}") == 0
        assert len([*Path(f"sample-{run}").rglob("*.png")]) >= 3


@pytest.mark.skipif(torch.__version__ < "2.13", reason="torch does not open what a later torch exported")
def test_an_exported_generator_draws_the_same(drawn: dict[str, Any]) -> None:
    about = {"about.json": ""}
    program = torch.export.load("experts/generator.pt2", extra_files=about).module()
    told = json.loads(about["about.json"])
    images = program(*generators.inputs(told["noise_size"], labelled=bool(told["class_names"])))
    assert_same_images(images.detach(), drawn["experts"])


@pytest.mark.usefixtures("drawn", "no_export")
@pytest.mark.parametrize("run", ["experts", "distilled"])
def test_experts_go_on(run: str) -> None:
    generators.write_photos()
    assert runs.find_losses(Path(run), Path("again")) == []
    before = Path(run, "metrics.jsonl").read_text()
    assert generators.dance("train", "--resume", run, "--rounds", 10) == 0
    assert Path(run, "metrics.jsonl").read_text().startswith(before)
    assert json.loads(Path(run, "summary.json").read_text())["rounds"] == 10


@pytest.mark.usefixtures("one_thread")
def test_an_offline_expert_goes_on_from_its_flat_vectors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Up to version 0.13 its file was that of an expert in a run, and named its plan."""
    monkeypatch.chdir(shutil.copytree(ROOT / "0.13.0" / "generators", tmp_path / "generators"))
    generators.write_photos()
    [file] = Path("experts").glob("checkpoints/round-*/node-001.safetensors")
    old = checkpoint.load(file.parent, 1)
    meta = {**old.meta, "algorithm": {"plan": container.read("node-1.plan").digest}}
    tensors = {name: x for name, x in old.tensors.items() if not name.startswith("plan.")}  # by features
    run_states.write_earlier(Path("node-1.run", "checkpoints"), 0, tensors, meta, old.round)
    assert generators.dance("by-hand", "train", "--data", "photos/node-1", "--plan", "node-1.plan") == 0
    resumed = run_states.read_present(Path("node-1.run"))[1]
    for name in ("w", "theta", "ema.average", "g_solver.v", "d_solver.m"):
        assert torch.equal(resumed[name], old.tensors[name]), name


def read_mixture(run: str) -> list[torch.Tensor]:
    """Returns shares, means and covariances. Samples depend on signs of eigenvectors, so on the CPU."""
    tensors = load_file(f"{run}/generator.safetensors")
    roots = tensors["directions"] @ tensors["factors"]
    means = tensors["centres"] @ tensors["directions"].T
    return [tensors["bounds"], tensors["rests"], means, roots @ roots.mT]


def test_offline_files_serve_the_next_step(drawn: dict[str, Any]) -> None:
    generators.write_photos()
    for words in (
        *(("show", f"node-1.{kind}") for kind in ("summary", "plan", "generator", "private")),
        ("plan", "node-1.summary", "node-2.summary", "--out", "plans", *generators.SMALL),
        ("train", "--data", "photos/node-1", "--plan", "node-1.plan", "--out", "new.generator"),
        ("join", "new.generator", "node-2.generator", "--out", "mixed"),
        ("join", "node-1.generator", "node-2.generator", "--out", "again"),
        ("join", "node-1.private", "node-2.private", "--out", "again-private"),
    ):
        assert generators.dance("by-hand", *words) == 0, words
    assert_same_images(generators.drawn("again"), drawn["joined"])
    torch.testing.assert_close(read_mixture("again-private"), read_mixture("joined-private"))


@pytest.mark.usefixtures("drawn")
def test_ledgers_keep_what_was_spent(capsys: pytest.CaptureFixture[str]) -> None:
    """Both nodes have spent epsilon 2 twice, which is about 2.9; only the first has a limit, of 3.2."""
    generators.write_photos()
    for node in generators.NODES:
        ledger = Path(shutil.copy(f"{node}.privacy.json", f"photos/{node}/privacy.json"))
        before = json.loads(ledger.read_text())["runs"]
        flags = ("--data", f"photos/{node}", "--name", node, "--epsilon", 2, "--out", f"{node}-new.private")
        allowed = generators.dance("by-hand", "private", *flags) == 0
        assert allowed == Path(f"{node}-new.private").exists() == (node == "node-2")
        assert allowed or "3.2" in capsys.readouterr().err
        after = json.loads(ledger.read_text())["runs"]
        assert len(after) == 2 + allowed
        assert all(old.items() <= new.items() for old, new in zip(before, after, strict=False))


def assert_version(tensors: dict[str, Any], version: int) -> None:
    torch.testing.assert_close(tensors, patches.weights(version), rtol=0, atol=0)


@each_holder("patches/**/*")
def test_patches_restore_every_bit(release: Path, tmp_path: Path) -> None:
    folder = release / "patches"
    for base, name in ((patches.weights(1), "tensors.patch"), ({}, "full.patch")):
        apply(base, (folder / name).read_bytes())
        assert_version(base, 2)
    packet = dance.Packet.from_bytes((folder / "lossless.packet").read_bytes())
    decoded = dance.decode(packet, out=torch.empty(20, 30, dtype=torch.bfloat16))
    assert torch.equal(decoded, patches.weights(1)["bfloat16"])
    assert generators.dance("patch", folder / "old", folder / "files.patch", "-o", tmp_path / "new") == 0
    for path in (folder / "new").iterdir():
        assert (tmp_path / "new" / path.name).read_bytes() == path.read_bytes()


@each_holder("patches/published/**/*")
def test_published_versions_are_followed_and_continued(release: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(release / "patches" / "published", tmp_path / "published")
    served = [patches.weights(version) for version in (0, 1, 3)]  # the first was never published
    followers = [Follower(each, folder) for each in served]
    for version in (patches.VERSIONS, patches.VERSIONS + 1):
        if version > patches.VERSIONS:
            assert Publisher(patches.weights(version), folder).publish() == version
        for follower, tensors in zip(followers, served, strict=True):
            assert follower.update()
            assert follower.version == version
            assert_version(tensors, version)
    assert followers[2].bytes_received < followers[0].bytes_received  # it began with patches


@pytest.mark.parametrize("release", slow_except(TRAINERS, TRAINERS[0]), ids=name_case)
def test_checkpoints_of_a_trainer_go_on(release: Path, tmp_path: Path) -> None:
    """A step moves a weight by up to 0.1; the bound allows for some tens of roundings."""
    pytest.importorskip("transformers")
    with np.load(release / "attached" / "ends.npz") as then:
        for rank in at_ranks(attached.go_on, release / "attached", tmp_path):
            for way in attached.WAYS:
                np.testing.assert_allclose(rank.found[way], then[way], rtol=0, atol=1e-4, err_msg=way)


@pytest.mark.parametrize(("release", "way"), ATTACHED_GANS, ids=name_case)
def test_states_of_an_attached_gan_open_whole_and_go_on(release: Path, way: str) -> None:
    folder = release / "attached_gans"
    for rank, loaded in enumerate(run_ranks(attached_gans.go_on, attached_gans.RANKS, folder, way)):
        stored = contents.list_leaves(contents.read(folder / f"{way}-{rank}.pt"))
        losses = contents.find_losses(stored, loaded)
        # A resume clears the ranks' reports of the last round, and counts the bytes of its own start.
        # Up to 0.13, local SGD kept two samples of the weights for warnings. No training has read them.
        renewed = ("role/shared/rows", "/bytes_sent", "/origin", "/weights/sample")
        assert [path for path in losses if not path.endswith(renewed)] == [], f"rank {rank}"


@each_holder("low_rank/**/*")
def test_snapshots_of_lowrank_and_the_look_ahead_deliver_what_was_owed(release: Path, tmp_path: Path) -> None:
    """The bound allows for some tens of roundings of values below 16."""
    folder = shutil.copytree(release / "low_rank", tmp_path / "low_rank")
    for gradients in run_ranks(low_rank.go_on, low_rank.RANKS, folder):
        assert {kind for kind, _ in gradients} == low_rank.KINDS.keys()
        for key, (arrived, owed) in gradients.items():
            assert np.abs(owed).max() > 0.1, key
            np.testing.assert_allclose(arrived, owed, rtol=0, atol=1e-4, err_msg=str(key))


@each_holder("histories/*")
def test_members_restart_from_their_histories(release: Path) -> None:
    path = release / "histories" / "node-1-trained-last.json"
    assert histories.restart(path, 2, HANGS_S) == [histories.NODES] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "refusal"),
    [
        ("node-1-finished", "RunEndedError"),
        ("node-1-saved-last", "nodes [1] have the newest checkpoint"),
        ("node-1-trained-last", "nodes [1] were the last to train"),
    ],
)
@each_holder("histories/*")
def test_histories_keep_a_node_from_restarting_alone(release: Path, ending: str, refusal: str) -> None:
    (error,) = histories.restart(release / "histories" / f"{ending}.json", 1, timeout_s=12.0)
    assert refusal in error


@pytest.mark.slow
@pytest.mark.sampled(2)
@each_holder("invitations/*")
def test_invitations_keep_their_ranks_and_admit_a_new_key(
    release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("asyncssh")
    monkeypatch.chdir(tmp_path)
    Path("rank.py").write_text("import os\nprint(os.environ['RANK'])\n")
    with reserved_port() as port, ExitStack() as stack:
        invitations.restore(release / "invitations", port)
        assert generators.dance("invite", "hub.invitation", "south", "--withdraw", "south") == 0
        started = []
        for name in invitations.SITES:
            command = [sys.executable, "-m", "dance", "join", f"{name}.invitation", "rank.py"]
            started.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(started[-1].kill)
        assert [int(each.communicate(timeout=HANGS_S)[0]) for each in started] == [0, 1, 2]


def test_equal_released_files_are_stored_once() -> None:
    assert not repeats.find(ROOT)
    assert [path for path in ROOT.rglob("*") if not path.exists()] == []


def test_repeats_link_to_the_oldest_release_and_survive_a_move(tmp_path: Path) -> None:
    texts = {"0.9.0/a": "equal", "0.10.0/run/b": "equal", "0.10.0/a": "other", "0.11.0/a": "equal"}
    for name, text in texts.items():
        path = tmp_path / "frozen" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        repeats.link(tmp_path / "frozen")
    moved = (tmp_path / "frozen").rename(tmp_path / "moved")
    assert {name: (moved / name).read_text() for name in texts} == texts
    assert [name for name in texts if (moved / name).is_symlink()] == ["0.10.0/run/b", "0.11.0/a"]


@pytest.mark.slow
def test_released_files_hold_no_private_key_and_no_folder_of_a_machine() -> None:
    for path in (each for release in RELEASED for each in release.rglob("*") if each.is_file()):
        content = lzma.decompress(path.read_bytes()) if path.suffix == ".xz" else path.read_bytes()
        match = re.search(rb"/(home|tmp|root|usr|work)/.{0,40}|site-packages|PRIVATE KEY", content)
        assert match is None, path
