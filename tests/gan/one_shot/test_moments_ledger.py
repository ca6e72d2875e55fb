"""The ledger of private images: every folder shows what its images have spent, and limits hold."""

from __future__ import annotations

import json
import math
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from dance.cli import main
from dance.data import load
from dance.errors import DanceError
from dance.gan.one_shot.private.account import Account, check, set_limit, spend
from dance.gan.one_shot.private.budget import epsilon_of, noise_for
from dance.gan.one_shot.private.stages import PrivacyParams

pytestmark = [pytest.mark.slow, pytest.mark.released]

DELTA = 1e-5
LINKS = {
    "alias": "photos",
    "photos/node-3": "elsewhere",
    "chosen/folder": "photos/node-1/cat",
    "chosen/one.png": "photos/node-2/cat/1.png",
    "others/two.png": "photos/node-2/cat/2.png",
}


def terms(epsilon: float, delta: float = DELTA, secure: int = 0) -> PrivacyParams:
    return PrivacyParams((1, 4, 4), 2, epsilon, delta, secure)


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    for folder in ("photos/node-1/cat", "photos/node-1/dog", "photos/node-2/cat", "elsewhere"):
        (tmp_path / folder).mkdir(parents=True)
        for name in ("1.png", "2.png"):
            Image.new("L", (4, 4), 200).save(tmp_path / folder / name)
    for link, target in LINKS.items():
        (tmp_path / link).parent.mkdir(exist_ok=True)
        (tmp_path / link).symlink_to(tmp_path / target)
    return tmp_path / "photos"


def below(place: Path) -> list[Path]:
    """All folders and images at a place, as they are named through links."""
    walked = os.walk(place, followlinks=True)
    found = [Path(folder, name) for folder, folders, files in walked for name in (*folders, *files)]
    return sorted(path for path in (place, *found) if path.suffix != ".json")


def images_in(place: Path) -> set[Path]:
    return {path.resolve() for path in below(place) if path.suffix == ".png"}


@pytest.mark.parametrize("seed", range(4))
def test_every_folder_shows_what_its_most_used_image_has_spent(photos: Path, seed: int) -> None:
    """The oracle keeps 1 / noise^2, which adds up, for each image."""
    random, places = np.random.default_rng(seed), below(photos.parent)
    used = dict.fromkeys(images_in(photos.parent), 0.0)
    for _ in range(5):
        nodes, epsilon = [places[k] for k in random.integers(len(places), size=2)], random.uniform(0.5, 2)
        spend(nodes, terms(epsilon))
        for image in (image for node in nodes for image in images_in(node)):
            used[image] += noise_for(epsilon, DELTA) ** -2
        for place in places:
            most = max(used[image] for image in images_in(place))
            expected = epsilon_of(most**-0.5, DELTA) if most else 0.0
            assert Account(place).total(DELTA) == pytest.approx(expected, rel=1e-9), place


@pytest.mark.parametrize("limited", ["", "photos", "alias/node-1", "photos/node-2/cat/1.png", "elsewhere"])
def test_a_limit_binds_exactly_the_runs_that_use_its_images(photos: Path, limited: str) -> None:
    home = photos.parent
    set_limit(home / limited, (0.0, DELTA))
    for place in below(home):
        # A link does not lead back: who names its target does not come by the limit above the link.
        if limited == "photos" and place.is_relative_to(home / "elsewhere"):
            continue
        for run in (terms(0.1), None):
            refused = False
            try:
                check([place], run)
            except DanceError:
                refused = True
            assert refused == bool(images_in(place) & images_in(home / limited)), place


def test_runs_add_up_as_another_accountant_says(photos: Path) -> None:
    accounting = pytest.importorskip("dp_accounting", reason="pip install dp-accounting")
    accountant = accounting.pld.PLDAccountant()
    for epsilon in (1.0, 0.5, 2.0):
        spend([photos], terms(epsilon))
        accountant.compose(accounting.GaussianDpEvent(Account(photos).runs()[-1].noise))
    assert Account(photos).total(DELTA) == pytest.approx(accountant.get_epsilon(DELTA), abs=0.01)


def test_nodes_share_a_limit_only_where_they_share_images(photos: Path) -> None:
    set_limit(photos, (1.0, DELTA))
    with pytest.raises(DanceError, match=r"take --epsilon 0\.68"):
        spend([photos / "node-1", photos.parent / "chosen"], terms(1.0))
    assert not Account(photos.parent).runs()  # what is refused is entered nowhere
    for number in (1, 2, 3):
        spend([photos / f"node-{number}"], terms(1.0))
    assert Account(photos).total(DELTA) == pytest.approx(1)


@pytest.mark.parametrize(("delta", "secure"), [(1e-5, 0), (1e-3, 0), (1e-8, 0), (1e-5, 8)])
def test_the_epsilon_that_a_refusal_advises_fits_and_leaves_little(
    photos: Path, delta: float, secure: int
) -> None:
    set_limit(photos, (3.0, DELTA))
    spend([photos], terms(1.0))
    with pytest.raises(DanceError, match="allows epsilon 3 for all runs together") as refusal:
        spend([photos], terms(9.0, delta, secure))
    advised = float(str(refusal.value).partition("take --epsilon ")[2].split()[0])
    spend([photos], terms(advised, delta, secure))
    assert 0.98 * 3 < Account(photos).total(DELTA) <= 3  # three digits lose less than 1 % of it


def test_secure_sums_count_by_a_nodes_own_noise(photos: Path) -> None:
    """Of 8 nodes 6 are counted on, so each adds a sixth of the variance."""
    spend([photos], terms(1.0, secure=8))
    (run,) = Account(photos).runs()
    assert run.noise == pytest.approx(noise_for(1.0, DELTA) / math.sqrt(6))
    assert run.epsilon == pytest.approx(Account(photos).total(DELTA))


def test_of_runs_at_the_same_time_only_those_pass_that_fit(photos: Path) -> None:
    """Each thread opens and locks the folders by itself, as a process does."""
    set_limit(photos.parent, (epsilon_of(noise_for(1.0, DELTA) / math.sqrt(3), DELTA), DELTA))

    def tried(place: str) -> bool:
        with suppress(DanceError):
            spend([photos.parent / place], terms(1.0))
            return True
        return False

    with ThreadPoolExecutor(12) as pool:
        assert sum(pool.map(tried, ["photos", "alias/node-1", "photos/node-1/cat", "chosen"] * 3)) == 3


def test_a_folder_that_is_moved_takes_its_ledger_along(photos: Path) -> None:
    spend([photos / "node-1"], terms(1.0))
    spend([photos], terms(1.0))
    assert len(Account((photos / "node-1").rename(photos.parent / "moved")).runs()) == 2


def test_links_in_a_circle_end_and_hidden_ones_are_not_followed(photos: Path) -> None:
    (photos / "node-1" / "up").symlink_to(photos / "node-1")
    (photos / "node-1" / ".tool").symlink_to(photos / "node-2")
    spend([photos / "node-1"], terms(1.0))
    assert [len(Account(photos / node).runs()) for node in ("node-1", "node-2")] == [1, 0]


def test_a_read_only_place_spends_nothing(photos: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda path, _: "node-2" not in path)  # root may write anywhere
    with pytest.raises(DanceError, match=r"node-2/privacy\.json cannot be written"):
        spend([photos / "node-1", photos / "node-2"], terms(1.0))
    assert not Account(photos).runs()
    spend([photos.parent / "others"], terms(1.0))  # through links, while no limit is there
    set_limit(photos, (9.0, DELTA))
    with pytest.raises(DanceError, match="cannot be written"):
        spend([photos.parent / "others"], terms(1.0))


def test_a_ledger_does_not_change_the_classes(photos: Path) -> None:
    (photos / "node-1" / "empty").mkdir()
    set_limit(photos / "node-1" / "empty", (1.0, DELTA))
    data = load(photos / "node-1")
    assert (data.class_names, data.left_out) == (("cat", "dog", "empty"), ())


def test_ledgers_of_0_2_0_count_as_before(photos: Path) -> None:
    """A run stood under one name in all ledgers above and below, and limits were not checked."""
    run = {"run": "f9", "date": "2026-01-01 00:00:00", "epsilon": 2.0, "delta": DELTA, "noise": 1.9938124456}
    for limit, left in (((2.0, DELTA), 0), ((3.0, DELTA), 2.06), ((math.nan, DELTA), 0), ((3.0, 1e5), 0)):
        for place in (photos, photos / "node-1"):
            found = {"version": 1, "limit": {"epsilon": limit[0], "delta": limit[1]}, "runs": [run]}
            (place / "privacy.json").write_text(json.dumps(found))
        assert Account(photos).total(DELTA) == pytest.approx(2)
        assert Account(photos).remaining_epsilon(DELTA) == left


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"version": 2}', '{"version": 1, "limit": 3, "runs": []}'])
def test_a_damaged_ledger_ends_the_run(photos: Path, text: str) -> None:
    (photos / "privacy.json").write_text(text)
    with pytest.raises(DanceError, match=r"privacy\.json cannot be read"):
        spend([photos / "node-1"], terms(1.0))


def test_the_command_shows_runs_below_and_limits_above(
    photos: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOME", str(photos.parent))
    spend([photos / "node-1", photos / "node-2"], terms(2.0))
    for words, link in ((["~/photos", "--limit", "3"], True), (["~/photos/node-1/dog"], False)) * 2:
        assert main(["data", "spent", *words]) == 0
        printed = capsys.readouterr().out
        assert "together: epsilon 2, delta 1e-05" in printed
        assert f"allowed: epsilon 3, delta 1e-05 in {photos}\n2.06 is left" in printed
        assert ("elsewhere; to bind runs that name it" in printed) == link


@pytest.mark.parametrize(
    "words",
    [
        *("photo", "photo --limit 0", "digits --limit 0", "photos/privacy.json --limit 1"),
        *(f"photos --limit={value}" for value in ("nan", "-1")),
        *(f"photos --limit 3 --delta={value}" for value in ("0", "1e5", "nan", "-1")),
    ],
)
def test_the_command_refuses_what_protects_nothing(
    photos: Path, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(photos.parent)
    set_limit(photos, (1.0, DELTA))
    assert main(["data", "spent", *words.split()]) == 2
    [ledger] = Account(".").ledgers.values()
    assert (ledger.limit.epsilon, ledger.limit.delta) == (1.0, DELTA)
