"""`dance fit` on folders as hospitals have them: the page, resuming, and what the drawn files keep."""

import base64
import hashlib
import io
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from scan_files import make_texture, read_images, write_dicom, write_nifti, write_picture

from dance.cli import main
from dance.data import Fit, FolderDataset, index_folder
from dance.data.sites.held_out import hold_out
from dance.gan import FitConfig, fit, load_generator
from dance.gan.common.trained import export
from dance.gan.fitting.folders import read_folders
from dance.gan.fitting.preparing import resume_site
from dance.gan.fitting.records import write_record
from dance.gan.styled.runs import RunInfo, SiteInfo, read_info, wrap_generator
from dance.gan.styled.site_images import load_site_images
from dance.gan.styled.site_records import keep_training_side

SMALL = {"image_size": 32, "batch_size": 2, "steps": 2}
SECRET = "MRN4471093"


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fill(folder, count=12, white=255):
    for number in range(count):
        write_picture(f"{folder}/{number}.png", make_texture([number, *folder.encode()], white))


def describe_run(*classes, value_range=None, holds_out=False):
    sites = [
        SiteInfo(name=name, channels=1, class_names=names, value_range=value_range, holds_out=holds_out)
        for name, names in zip("ab", classes, strict=False)
    ]
    return RunInfo(number=0, image_size=32, pad=False, sites=sites, folders=[])


def test_a_dry_run_shows_the_images_as_read_without_torch_or_weights(here):
    fill("site/<b>ill")
    for number in range(12):
        write_picture(f"site/masks/{number}.png", make_texture([number, *b"site/<b>ill"]) > 127)
    Path("site/<b>ill/cut.png").write_bytes(b"\x89PNG")
    code = "import sys, dance.cli; sys.modules['torch'] = None; sys.exit(dance.cli.main(sys.argv[1:]))"
    command = [sys.executable, "-c", code, "fit", "site", "--labels", "--image-size", "32", "--dry-run"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert {path.name for path in Path("runs/fit").rglob("*")} == {"private", "images.html", "site.csv"}
    page = Path("runs/fit/private/images.html").read_text()
    assert "<b>ill" not in page
    for words in ("&lt;b&gt;ill", "12 in 12 files", "masks</td><td>for 12", "cut.png", "What leaves"):
        assert words in page
    tiles = [
        np.asarray(Image.open(io.BytesIO(base64.b64decode(x)))) for x in re.findall('base64,(.*?)"', page)
    ]
    images = np.rint(255 * read_images(index_folder("site"))[:, 0])
    assert np.array_equal(np.stack(tiles[::2])[..., 0], images)
    assert np.array_equal(np.stack(tiles[1::2]).std(3) > 0, images > 127)


@pytest.mark.parametrize(("spot", "top", "white"), [(65535, 4095, 4095), (0, 60000, 65535)])
def test_the_range_applies_to_a_folder_with_a_hot_pixel_but_not_to_a_deeper_one(
    here, capsys, spot, top, white
):
    fill("a", white=4095)
    fill("b", white=top)
    pixels = make_texture(0, top)
    pixels[3, 5] = spot
    write_picture("b/spot.png", pixels)
    folders = read_folders(FitConfig(folders=("a", "b"), image_range=(0, 4095)), "ab", None)
    assert [folder.index.value_range for folder in folders] == [(0, 4095), (0, white)]
    assert ("--image-range is not applied" in capsys.readouterr().out) == (white != 4095)


def test_a_resume_notices_other_images_and_settings_and_keeps_its_range(here):
    fill("chest", white=4095)
    fill("knee", white=4095)
    config = FitConfig(folders=("chest",), turn=True)
    info = describe_run([], value_range=[0, 4095])
    write_record(config, info, "a", index_folder("chest", value_range=(0, 4095)))
    Path("chest").rename("moved")

    def resume(folder, white=4095, **changes):
        return resume_site(
            replace(config, folders=(folder,), **changes),
            info,
            "a",
            index_folder(folder, value_range=(0, white)),
        )

    assert resume("moved")[1] == []
    with pytest.raises(ValueError, match="other images of a; choose another --out"):
        resume("knee")
    assert "images have changed" in resume("knee", new_images=True)[1][0]
    assert "--turn was True" in resume("moved", turn=False)[1][0]
    index, [warning] = resume("moved", 2000)
    assert (index.value_range, "0 to 4095" in warning) == ((0, 4095), True)
    fill("moved/more", 3, 4095)
    assert "from 12 files to 15" in resume("moved")[1][0]
    for number in range(8):
        Path(f"moved/{number}.png").unlink()
    assert "from 12 files to 7" in resume("moved")[1][0]
    Path("knee").rename("chest")
    with pytest.raises(ValueError, match="--new-images"):
        resume("chest")


def test_a_resume_needs_the_flags_that_have_kept_files_out(here):
    fill("a")
    info, index = describe_run([]), index_folder("a")
    write_record(FitConfig(folders=("a",), skip_files="1.png"), info, "a", index)
    with pytest.raises(ValueError, match=r"--skip-files: .* repeat the flag"):
        resume_site(FitConfig(folders=("a",)), info, "a", index)
    resume_site(FitConfig(folders=("a",), new_images=True), info, "a", index)


@pytest.mark.parametrize("has_test_folder", [False, True])
def test_a_run_of_0_13_keeps_the_images_that_it_has_held_out(here, has_test_folder):
    """That version held out pictures by file, and scored test images of patients whom it trained on."""
    for number in range(60):
        write_picture(f"a/train/P{number // 2:03}_t{number % 2}.png", make_texture(number))
    for number in range(12 * has_test_folder):
        write_picture(f"a/test/P{number:03}_t2.png", make_texture(100 + number))
    names = sorted(os.listdir("a/train"), key=lambda name: hashlib.sha256(name.encode()).digest())
    earlier_names = set(os.listdir("a/test") if has_test_folder else names[:10])
    info, index = describe_run([], holds_out=True), index_folder("a")
    assert {Path(page.path).name for page, _ in hold_out(index).held_out} - earlier_names
    Path("run/private").mkdir(parents=True)
    Path(f"run/private/{info.number:08x}-1.json").write_text(
        '{"num_files": 60, "digests": [], "settings": {}, "folder": ""}'
    )
    for _ in range(2):  # a resume renews the record
        kept = keep_training_side(index, Path("run"), info.number, 0)
        assert {Path(page.path).name for page, _ in hold_out(kept).held_out} == earlier_names
        write_record(FitConfig(folders=("a",), out="run"), info, "a", kept)


@pytest.mark.parametrize("change", ["add", "remove", "move"])
def test_a_resume_holds_out_no_image_that_the_run_has_trained_on(here, change):
    def list_names(images):
        return {Path(image.page.path).name for image in images}

    for number in range(150):
        write_picture(f"a/train/{number}.png", make_texture(number))
    info = describe_run([], holds_out=True)
    first = hold_out(index_folder("a"))
    write_record(FitConfig(folders=("a",), out="run"), info, "a", index_folder("a"))
    assert hold_out(keep_training_side(index_folder("a"), Path("run"), info.number, 0)) == first
    if change == "add":
        Path("a/train").rename("a/old")
        write_picture("a/new/150.png", make_texture(150))
    for page, _ in {"add": (), "remove": first.held_out[:4], "move": first.train[:12]}[change]:
        Path("a/test").mkdir(exist_ok=True)
        Path(page.path).rename(page.path.replace("a/train", "a/test" if change == "move" else "."))
    assert list_names(hold_out(index_folder("a")).held_out) & list_names(first.train)
    second = hold_out(keep_training_side(index_folder("a"), Path("run"), info.number, 0))
    assert not list_names(second.held_out) & list_names(first.train)
    assert list_names(first.train) <= list_names(second.train)
    assert len(second.held_out) >= 10
    scored = load_site_images(Path("run"), info, {"a": "a"}, None).held_out
    fit = Fit(size=info.image_size, channels=info.channels)
    for image, _ in FolderDataset([x for x in first.train if os.path.exists(x.page.path)], fit):
        assert not (scored == image).flatten(1).all(1).any()


def test_the_page_names_an_image_that_it_cannot_show(here):
    write_dicom("a/1.dcm", make_texture(0), "US", PhotometricInterpretation="PALETTE COLOR")
    assert "1.dcm: not a readable scan" in (fit("a", dry_run=True) / "private/images.html").read_text()


def test_each_site_keeps_the_background_of_its_masks(here):
    image = np.pad(make_texture(0), 1)
    for site, mask in (("a", image > 127), ("b", image <= 127)):
        write_picture(f"{site}/1.png", image)
        write_picture(f"{site}/1_mask.png", mask)
    config = FitConfig(folders=("a", "b"), masks=True)
    with pytest.raises(ValueError, match="--mask-background 255"):
        read_folders(config, "ab", None)
    folders = read_folders(replace(config, mask_background=255), "ab", None)
    assert [folder.index.mask_classes for folder in folders] == [{255: 1}, {0: 1, 255: 0}]


def test_a_sites_generator_refuses_a_class_that_the_site_lacks(tmp_path):
    info = describe_run(["cyst", "normal"], ["normal"])
    generator = wrap_generator(info.build_generator(), info, 0, "b")
    export(generator, tmp_path)
    noise = torch.randn(2, generator.noise_size)
    for module in (generator, torch.export.load(tmp_path / "generator.pt2").module()):
        assert module(noise, torch.tensor([1, 1])).isfinite().all()
        with pytest.raises((ValueError, RuntimeError), match="has not learned"):
            module(noise, torch.tensor([1, 0]))


@pytest.mark.processes
@pytest.mark.usefixtures("networks")
def test_scans_of_two_hospitals_become_drawn_files_with_their_classes_and_units(here, capfd):
    classes = ["HER2+", "HER2-", "Tumour", "healthy"]
    for number in range(12):
        pixels = make_texture(number, 1400).astype(np.int16) - 1000
        write_dicom(f"north/{classes[number % 4]}/{number}", pixels, patient=f"{SECRET}{number}")
    write_nifti(f"south/tumour/{SECRET}.nii.gz", np.stack([pixels] * 12, 2))
    run = fit(["north", "south"], labels=True, ct_window=(-160, 240), evaluate=False, **SMALL)
    assert "south: its class 'tumour' is the run's 'Tumour'" in capfd.readouterr().out
    assert list(load_generator(run).class_names) == read_info(run).classes == classes
    shared_files = [path for path in run.rglob("*") if path.is_file() and path.parent.name != "private"]
    assert not any(SECRET.encode() in path.read_bytes() for path in shared_files)
    assert main(["sample", str(run), "-n", "4", "--out", "drawn"]) == 0
    assert sorted(path.name for path in Path("drawn").iterdir() if path.is_dir()) == classes
    assert "Hounsfield units, from black at -160" in Path("drawn/README.txt").read_text()
    expected = 40 + 200 * load_generator(run).sample(1)[0, 0].numpy()
    np.testing.assert_allclose(np.asarray(Image.open("drawn/HER2+/0000.tif")), expected, atol=0.501)
