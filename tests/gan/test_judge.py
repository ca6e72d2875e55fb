"""`dance evaluate`: its figures against other implementations, its tests for copies, and its sources."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tiny_dino
import torch
import torch.nn.functional as F  # noqa: N812
from PIL import Image
from sklearn.neighbors import NearestNeighbors
from tiers import mark_released
from torch import Tensor
from torchmetrics.image.kid import poly_mmd

from dance.cli import main
from dance.data import ImageData
from dance.errors import DanceError, NonFiniteError, UnavailableError
from dance.gan import attach, evaluate, load_generator
from dance.gan.evaluating import Judged
from dance.gan.scores.copies import drop_repeats, find_copies
from dance.gan.scores.distances import measure_kid, measure_overlap

pytestmark = [pytest.mark.usefixtures("dino", "one_thread"), pytest.mark.slow]


@pytest.fixture(scope="module")
def dino(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    pytest.importorskip("transformers")
    folder = tmp_path_factory.mktemp("networks")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DANCE_PRETRAINED", str(folder))
        patch.setenv("DANCE_CACHE", str(folder / "cache"))
        yield tiny_dino.write(folder)


def photos(count: int, seed: int, shape: tuple[int, int, int] = (3, 32, 32)) -> Tensor:
    """Returns smooth random images of 8 bits."""
    coarse = torch.rand(count, shape[0], 8, 8, generator=torch.Generator().manual_seed(seed))
    return (F.interpolate(coarse, shape[1:], mode="bilinear") * 255).round() / 127.5 - 1


def save(images: Tensor, folder: Path) -> None:
    folder.mkdir(parents=True)
    for k, image in enumerate(((images + 1) * 127.5).round().byte().permute(0, 2, 3, 1).numpy()):
        Image.fromarray(image).save(folder / f"{k}.png")


def judge(train: Tensor, held_out: Tensor | None, *samples: Tensor, **options: Any) -> Judged:
    held_out = train if held_out is None else held_out
    data = ImageData(
        name="own", images=train, labels=None, test_images=held_out, test_labels=None, num_classes=0
    )
    return evaluate({str(index): images for index, images in enumerate(samples)}, data, **options)


def oracle(real: np.ndarray, generated: np.ndarray) -> dict[str, float]:
    """KID by torchmetrics; coverage and recall by scikit-learn, as their papers define them."""
    around_real, around = (NearestNeighbors().fit(each) for each in (real, generated))
    nearest = around.kneighbors(real, 1)[0][:, 0]
    radii = around.kneighbors(n_neighbors=3)[0][:, -1]
    return {
        "kid": float(poly_mmd(torch.tensor(real), torch.tensor(generated))),
        "coverage": np.mean(nearest <= around_real.kneighbors(n_neighbors=5)[0][:, -1]),
        "recall": np.mean([(np.linalg.norm(generated - row, axis=1) <= radii).any() for row in real]),
    }


@pytest.mark.parametrize(("count", "shift", "spread"), [(11, 0, 1), (64, 0.5, 1), (100, 0, 0.6)])
def test_the_figures_of_features_are_the_oracles(count: int, shift: float, spread: float) -> None:
    real, other = np.random.default_rng(count).normal(size=(2, count, 6))
    real, generated = 3 * real + 7, 3 * (spread * other + shift) + 7
    features = torch.tensor(real), torch.tensor(generated)
    kid, kid_error = measure_kid(*features)
    assert np.isfinite(kid_error)
    assert [kid, *measure_overlap(*features)] == pytest.approx([*oracle(real, generated).values()], rel=1e-9)


@pytest.mark.parametrize("shape", [(3, 70, 70), (1, 56, 56)])
def test_the_figures_of_images_are_the_oracles(shape: tuple[int, int, int], dino: Any) -> None:
    held_out, generated = photos(30, 1, shape), (photos(30, 2, shape) + 0.4).clamp(max=1)
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
    with torch.no_grad():
        rows = [dino(((x + 1) / 2 - mean) / deviation).pooler_output.double() for x in (held_out, generated)]
    rows = [each / each.square().mean(1, keepdim=True).sqrt() for each in rows]
    for _ in range(2):  # the second time from the cache
        found = judge(photos(30, 0, shape), held_out, generated, side=shape[1]).rows["0"]
        for name, value in oracle(*(each.numpy() for each in rows)).items():
            assert getattr(found, name) == pytest.approx(value, rel=1e-3)


@pytest.mark.released
def test_a_site_and_the_command_give_the_same_images_the_same_scores() -> None:
    train, held_out = photos(40, 0), photos(30, 1)
    samples = torch.cat([train[:12], photos(18, 2)])
    generator = torch.nn.Linear(1, 1)
    generator.forward = lambda _: samples  # type: ignore[method-assign]
    discriminator = torch.nn.Linear(1, 1)
    optimizers = [torch.optim.SGD(net.parameters(), 0.1) for net in (generator, discriminator)]
    gan = attach(generator, discriminator, *optimizers)
    at_site = gan.evaluate(held_out, lambda real: torch.zeros(len(real), 1), train=train, count=30).own
    gan.close()
    found = judge(train, held_out, samples).rows["0"]
    assert found.copies == 12 / 30
    for name in ("kid", "coverage", "colour", "copies"):
        assert getattr(found, name) == pytest.approx(getattr(at_site, name), abs=1e-5), name


def test_kid_is_unbiased_for_sets_of_unequal_size_and_its_error_is_not_too_small() -> None:
    random = torch.Generator().manual_seed(0)
    found = [measure_kid(*(torch.randn(n, 8, generator=random) for n in (200, 50))) for _ in range(100)]
    kids, errors = np.array(found).T
    assert abs(kids.mean()) < 4 * kids.std() / 10
    assert errors.mean() > kids.std()


COPIES: dict[str, Callable[[Tensor], Tensor]] = {
    "exact": lambda x: x,
    "mirrored": lambda x: x.flip(3),
    "turned": lambda x: x.rot90(1, (2, 3)),
    "shifted": lambda x: x.roll((4, -1), (2, 3)),
    "darker and paler": lambda x: 0.4 * x - 0.4,
    "mirrored, shifted and noisy": lambda x: (
        x.flip(3).roll((-2, 3), (2, 3)) + 0.05 * photos(len(x), 9).sign()
    ),
}


@pytest.mark.parametrize("held_out", [0, 3, 120])
@pytest.mark.exhaustive
def test_copies_are_found_and_new_images_and_fog_are_none(held_out: int) -> None:
    train = photos(60, 0)
    others = [torch.cat([train[:50], photos(150, 2) * 0.0]), photos(200, 3)]
    judged = judge(
        train, photos(held_out, 1) if held_out else None, *others, *(f(train) for f in COPIES.values())
    )
    with_fog, new, *rows = judged.rows.values()
    found = dict(zip(COPIES, rows, strict=True))
    assert {name: row.copies for name, row in found.items()} == dict.fromkeys(COPIES, 1.0)
    assert found["exact"].feature_copies == found["mirrored"].feature_copies == 1.0
    assert with_fog.copies == 0.25
    # A new image passes the 1 % quantile of 60 with a chance of 2.6 %, which itself varies by 2 %.
    for row in (new, judged.real) if held_out >= 10 else (new,):
        assert row.copies < 0.1
        assert row.feature_copies < 0.5  # among 16 random features, near neighbours arise by chance
    assert any("rewards a generator that copies" in note for note in judged.notes) == (held_out < 10)
    assert any("rough" in note for note in judged.notes) == (held_out < 100)


def test_pale_images_are_no_copies_of_the_only_pale_photograph() -> None:
    train = torch.cat([photos(60, 0), 0.2 * photos(1, 4)])
    assert judge(train, photos(120, 1), 0.2 * photos(200, 3)).rows["0"].copies < 0.1  # as for new images


@pytest.mark.parametrize("num_repeats", [15, 60])
def test_near_repeats_hide_no_copies_from_the_scores_of_a_site(num_repeats: int) -> None:
    train = photos(80, 0)
    repeats = train[:1].repeat(num_repeats + 5, 1, 1, 1)
    repeats += 0.02 * torch.randn(repeats.shape, generator=torch.Generator().manual_seed(0))
    are_copies = find_copies(torch.cat([repeats[:5], photos(10, 1)]), torch.cat([train, repeats[5:]]))
    assert are_copies.tolist() == [True] * 5 + [False] * 10


@pytest.mark.parametrize("num_repeats", [15, 60])
def test_near_repeats_hide_no_copies_from_the_judge(num_repeats: int) -> None:
    train = photos(80, 0)
    repeats = train[:1].repeat(num_repeats + 20, 1, 1, 1)
    repeats += 0.02 * torch.randn(repeats.shape, generator=torch.Generator().manual_seed(0))
    found = judge(torch.cat([train, repeats[20:]]), photos(120, 1), repeats[:20]).rows["0"]
    assert found.copies == found.feature_copies == 1


def test_the_repeats_of_a_large_set_are_dropped_without_all_pairs() -> None:
    images = torch.randn(20_000, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    images[100:200] = images[7] + 0.01 * images[100:200]
    assert torch.equal(drop_repeats(images), torch.cat([images[:100], images[200:]]))


def test_duplicates_among_real_images_hide_no_copies() -> None:
    train = photos(20, 0)
    assert judge(train.repeat(12, 1, 1, 1), photos(20, 1), train).rows["0"].copies == 1
    leaking = judge(train, torch.cat([train, photos(80, 1)]), COPIES["mirrored, shifted and noisy"](train))
    assert leaking.rows["0"].copies == 1
    assert leaking.real.copies == 20 / 100  # the margin spares all of the 80 others


def test_results_do_not_depend_on_dtype_autocast_or_the_global_seed() -> None:
    sets = [photos(20, seed) for seed in range(3)]
    expected, state = judge(*sets), torch.get_rng_state()
    with torch.autocast("cpu"), torch.inference_mode():
        assert judge(*map(Tensor.double, sets)) == expected
    assert torch.equal(state, torch.get_rng_state())


def test_files_of_mixed_sizes_and_channels_need_a_size(tmp_path: Path) -> None:
    save(photos(20, 0), tmp_path / "real")
    save(photos(11, 1, (3, 24, 40)), tmp_path / "generated")
    Image.new("L", (50, 50)).save(tmp_path / "generated" / "GREY.JPG")
    with pytest.raises(DanceError, match="--image-size"):
        evaluate(tmp_path / "generated", tmp_path / "real")
    judged = evaluate({"files": tmp_path / "generated"}, tmp_path / "real", image_size=16)
    assert judged.images["files"].shape == (12, 3, 16, 16)


def test_the_advised_flags_give_samples_and_real_images_separate_ranges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    real, samples = photos(24, 0), 1.2 * photos(20, 1)
    np.save("real.npy", real.numpy())
    np.save("deep.npy", 2048 * (real.numpy() + 1))
    np.save("samples.npy", samples.numpy())
    command = ["evaluate", "samples.npy", "--data", "deep.npy", "--json"]
    for flag, black, white in (("--image-range", "-1", "1"), ("--data-range", "0", "4096")):
        assert main(command) != 0
        assert f"add {flag} LOW HIGH" in capsys.readouterr().err
        assert main([*command, flag, white, black]) != 0
        assert "black below white" in capsys.readouterr().err
        command += [flag, black, white]
    assert main(command) == 0
    scores = json.loads(capsys.readouterr().out)["rows"]["samples.npy"]
    expected = evaluate({"clipped": samples.clamp(-1, 1)}, "real.npy")
    assert scores["kid"] == pytest.approx(expected.rows["clipped"].kid)


def test_samples_and_real_images_are_padded_alike(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save(photos(24, 0, (3, 16, 48)), tmp_path / "wide")
    folder = str(tmp_path / "wide")
    scores = {}
    for fit in ("crop", "pad"):
        assert (
            main(["evaluate", folder, "--data", folder, "--image-size", "16", "--image-fit", fit, "--json"])
            == 0
        )
        scores[fit] = json.loads(capsys.readouterr().out)["rows"][folder]
        assert scores[fit]["coverage"] == 1
    assert scores["crop"]["kid"] != scores["pad"]["kid"]


@pytest.mark.parametrize("damaged", ["config.json", "model.safetensors"])
def test_the_remedy_for_a_damaged_network_names_the_targets_of_links(damaged: str, tmp_path: Path) -> None:
    tiny_dino.write(tmp_path)
    blobs, snapshot = tmp_path / "dinov2-small", tmp_path / "snapshot"
    snapshot.mkdir()
    for blob in blobs.iterdir():
        (snapshot / blob.name).symlink_to(blob)
    (blobs / damaged).write_text("cut short")
    with pytest.raises(UnavailableError, match=f"; delete .*{re.escape(str(blobs / damaged))}"):
        judge(photos(20, 0), None, photos(20, 1), network=snapshot)


def test_refusals(tmp_path: Path) -> None:
    train = photos(20, 0)
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model.safetensors").write_text("cut short")
    refusals: list[tuple[type[Exception], str, Callable[[], object]]] = [
        (
            ValueError,
            "12 training images and 3 held out are too few",
            lambda: judge(train[:12], train[:3], train),
        ),
        (ValueError, "multiple of 14", lambda: judge(train, None, train, side=64)),
        (ValueError, "32 x 32 colour", lambda: judge(train, None, train[:, :1])),
        (ValueError, "all alike", lambda: judge(train * 0, None, train)),
        (ValueError, r"in \[-1, 1\]", lambda: judge(train, None, ((train + 1) * 127).byte())),
        (NonFiniteError, "NaN", lambda: judge(train, None, train / 0)),
        (UnavailableError, "damaged", lambda: judge(train, None, train, network=tmp_path)),
        (ValueError, "add --data", lambda: evaluate(train)),
        (ValueError, "one at a time", lambda: evaluate([train, train[:, :1]], "digits")),
        (DanceError, "does not exist", lambda: evaluate(tmp_path / "typo")),
        (DanceError, "saved no round yet", lambda: evaluate(tmp_path)),
    ]
    for kind, words, call in refusals:
        with pytest.raises(kind, match=words):
            call()


@pytest.mark.parametrize("layout", mark_released(["split", "nodes"], "nodes"))
def test_a_run_its_export_and_its_samples_have_the_same_figures(
    layout: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    parts = ("train/a", "train/b") if layout == "split" else ("node-1", "node-2")
    for seed, name in enumerate((*parts, "test/a" if layout == "split" else "test")):
        save(photos(20, seed, (3, 20, 30)), Path("photos", name))
    flags = "--conditional" if layout == "split" else "--partition folders"
    flags += " --algorithm md-gan --model mlp --simulate --d-nodes 2 --rounds 2 --evaluate-images 20"
    assert main(f"train --data photos --image-size 8 --image-channels 1 {flags} --out a".split()) == 0
    assert main(["evaluate", "a"]) == 0
    assert "against 20 real images of photos" in capsys.readouterr().out
    assert main(["sample", "a", "-n", "500", "--out", "a.npz"]) == 0
    capsys.readouterr()
    sources = ["a", "a/checkpoints/round-00000002", "a.npz"]
    assert main(["evaluate", *sources, "--json", "--sheet", "sheet.png"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed["rows"] == dict.fromkeys(sources, printed["rows"]["a"])
    assert evaluate(load_generator("a"), "photos").rows["source 0"].kid == printed["rows"]["a"]["kid"]
    assert Image.open("sheet.png").height > 4 * 56
    if layout == "nodes":  # as at a hub, which has only the test images
        for name in parts:
            shutil.rmtree(Path("photos", name))
        judged = evaluate("a")
        assert judged.real.copies is judged.rows["a"].copies is None
        assert any("copies are not measured" in note for note in judged.notes)
