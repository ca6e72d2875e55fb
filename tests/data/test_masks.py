"""Masks in a site's folder. Each mask is its image above a threshold, so the image is the oracle."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from scan_files import index_folder, make_texture, read_images, write_dicom, write_nifti, write_picture

from dance.data import Fit, Layout
from dance.data.sites.folder_dataset import MaskReader
from dance.data.sites.mask_classes import number_codes
from dance.errors import DanceError

COUNT = 12
LAYOUTS = [
    ("images/{n}.png", "masks/{n}.png"),
    ("{n}.png", "masks/{n}.png"),
    ("scans/{n}.png", "Ground Truth/{n}.png"),
    ("{kind}/{n}.png", "masks/{n}.png"),
    ("{kind}/{half}.png", "masks/{kind}/{half}.png"),
    ("{kind}/images/{half}.png", "{kind}/masks/{half}.png"),
    ("{kind}/{kind} ({half}).png", "{kind}/{kind} ({half})_mask.png"),
    ("P{n:02d}/image.png", "P{n:02d}/mask.png"),
    ("{word}/{word}.png", "{word}/seg.png"),
    ("{n}_img.png", "{n}_mask.png"),
    ("img{n}.png", "mask{n}.png"),
    ("{word}.png", "label_{word}.png"),
    ("TCGA_{kind}/TCGA_{n}.tif", "TCGA_{kind}/TCGA_{n}_mask.tif"),
    ("imagesTr/case_{n:03d}_0000.png", "labelsTr/case_{n:03d}.png"),
    ("imagesTr/{word}_0000.png", "labelsTr/{word}.png"),
    ("JPEGImages/{n}.png", "SegmentationClass/{n}.png"),
    ("ISIC_Input/ISIC_{n:07d}.png", "ISIC_GroundTruth/ISIC_{n:07d}_segmentation.png"),
    ("images/{n}_training.tif", "1st_manual/{n}_manual1.gif"),
    ("CT/{half}/anon/i{odd:04d},0000b.png", "CT/{half}/Ground/liver_GT_{odd:03d}.png"),
    ("train/{n}.png", "trainannot/{n}.png"),
    ("images/{n}.png", "masks/{n}.jpg"),
]


def fill(root, image_path, mask_path):
    for n in range(COUNT):
        names = {
            "n": n,
            "half": n // 2,
            "odd": n % 2,
            "kind": ("benign", "malignant")[n % 2],
            "word": "abcdefghijkl"[n] * 3,
        }
        image = make_texture(n, shape=(40, 56))
        write_picture(root / image_path.format(**names), image)
        write_picture(root / mask_path.format(**names), np.uint8(255) * (image > 127))


def read_masks(index, size=None, pad=False):
    pages = [image.page for image in index.train]
    reader = MaskReader(pages, index, Fit(size=size, pad=pad))
    return np.stack([reader.read(page) for page in pages])


def assert_masks_fit(index, count=COUNT, **fit):
    """Pixels differ only at edges, where resizing or JPEG decides. Another mask would have half wrong."""
    images = read_images(index, **fit)[:, 0]
    assert len(images) == count
    assert min(len(np.unique(image)) for image in images) > 20
    assert ((images > 0.5) != read_masks(index, **fit))[abs(images - 0.5) > 0.1].mean() < 0.01


@pytest.mark.parametrize(("image_path", "mask_path"), LAYOUTS)
def test_masks_are_paired_and_never_trained_on(tmp_path, image_path, mask_path):
    fill(tmp_path, image_path, mask_path)
    index = index_folder(tmp_path)
    assert_masks_fit(index, size=32)
    assert (index.left_out, list(index.mask_classes.values())) == ((), [1])
    assert ["by their numbers" in text for text in index.warnings] in ([], [True])


def test_masks_are_no_class(tmp_path):
    fill(tmp_path, "{kind}/{n}.png", "masks/{n}.png")
    assert index_folder(tmp_path, labels=True).class_names == ["benign", "malignant"]


@pytest.mark.parametrize(
    "names", [("with_mask", "without_mask"), ("mask", "face"), ("band", "segmented"), ("overlay", "plain")]
)
def test_photographs_stay_whatever_their_folder_is_called(tmp_path, names):
    for n in range(COUNT):
        write_picture(tmp_path / names[n % 2] / f"{n // 2}.png", make_texture(n))
    assert len(index_folder(tmp_path, labels=True).train) == COUNT


def test_masks_without_a_telling_name_are_refused_until_a_flag_settles_it(tmp_path):
    fill(tmp_path, "{n}.png", "{n}_lesion.png")
    with pytest.raises(DanceError, match=r"--mask-files '\*_lesion.png', and otherwise --mask-files none"):
        index_folder(tmp_path)
    assert_masks_fit(index_folder(tmp_path, layout=Layout(mask_files="*_lesion.png")))
    assert len(index_folder(tmp_path, layout=Layout(mask_files="none")).train) == 2 * COUNT
    with pytest.raises(DanceError, match="matches no file"):
        index_folder(tmp_path, layout=Layout(mask_files="outlines/*"))


def test_one_of_several_masks_must_be_chosen(tmp_path):
    fill(tmp_path, "images/{n}.png", "left_mask/{n}.png")
    fill(tmp_path, "images/{n}.png", "right_mask/{n}.png")
    index = index_folder(tmp_path)
    assert (len(index.train), index.masks, "several masks" in index.warnings[0]) == (COUNT, {}, True)
    assert_masks_fit(index_folder(tmp_path, layout=Layout(mask_files="left_mask/*")))


def test_a_stray_mask_or_one_of_another_shape_is_not_paired(tmp_path):
    fill(tmp_path, "cat_{n}.png", "cat_{n}_mask.png")
    (tmp_path / "cat_3_mask.png").rename(tmp_path / "dog_3_mask.png")
    write_picture(tmp_path / "cat_4_mask.png", np.eye(40, dtype=np.uint8))
    index = index_folder(tmp_path)
    assert (len(index.train), len(index.masks)) == (COUNT, COUNT - 2)
    assert "dog_3_mask.png" in index.left_out[0]
    assert "40 x 40" in index.left_out[1]


@pytest.mark.parametrize("form", ["numbers", "grey", "palette", "colours", "deep"])
def test_all_forms_give_the_same_classes(tmp_path, form):
    image = make_texture(0)
    classes = image // 86
    mask = Image.fromarray(classes)
    if form == "palette":
        mask.putpalette([0, 0, 0, 200, 0, 0, 0, 90, 0])
    elif form != "numbers":
        tables = {
            "grey": [0, 128, 255],
            "colours": [(0, 0, 0), (0, 90, 0), (200, 0, 0)],
            "deep": [0, 300, 60000],
        }
        mask = Image.fromarray(np.array(tables[form], np.uint16 if form == "deep" else np.uint8)[classes])
    write_picture(tmp_path / "1.png", image)
    mask.save(tmp_path / "1_mask.png")
    assert np.array_equal(read_masks(index_folder(tmp_path))[0], classes)


@pytest.mark.parametrize(
    ("files", "classes"),
    [
        ([{0, 1, 2}, {0, 4}], {1: 1, 2: 2, 4: 4}),
        ([{0, 2, 4, 255}], {2: 2, 4: 4, 255: 0}),
        ([{0, 1}, {0, 255}], {1: 1, 255: 1}),
        ([{0, 255}, {0, 128, 255}], {128: 1, 255: 2}),
        ([set(range(300))], dict.fromkeys(range(1, 300), 1)),
    ],
)
def test_codes_are_numbered_over_the_whole_folder(files, classes):
    assert number_codes([frozenset(codes) for codes in files]) == classes


@pytest.mark.parametrize("orientation", range(1, 9))
def test_a_mask_is_turned_and_cropped_with_its_image(tmp_path, orientation):
    exif = Image.Exif()
    exif[274] = orientation
    image = make_texture(0, shape=(40, 56))
    write_picture(tmp_path / "1.jpg", image, exif=exif, quality=98)
    write_picture(tmp_path / "1_mask.png", image > 127)
    assert_masks_fit(index_folder(tmp_path), 1, size=32)


def test_a_mask_is_padded_with_its_image(tmp_path):
    image = np.pad(make_texture(0, shape=(21, 50)), 3)
    write_picture(tmp_path / "1.png", image)
    write_picture(tmp_path / "1_mask.png", image > 127)
    assert_masks_fit(index_folder(tmp_path), 1, size=33, pad=True)


def test_the_frames_that_a_film_gives_have_their_masks(tmp_path):
    film = np.stack([make_texture(frame) for frame in range(40)])
    write_dicom(tmp_path / "images" / "1.dcm", film, "US")
    write_dicom(tmp_path / "masks" / "1.dcm", np.uint8(film > 127), "US")
    assert_masks_fit(index_folder(tmp_path), 16)


def test_a_picture_is_the_mask_of_a_dicom_file(tmp_path):
    pixels = make_texture(0, 2000).astype(np.int16) - 1000
    write_dicom(tmp_path / "dicom" / "1.dcm", pixels, ImageOrientationPatient=[-1, 0, 0, 0, -1, 0])
    write_picture(tmp_path / "masks" / "1.png", pixels > 0)
    assert_masks_fit(index_folder(tmp_path), 1)


@pytest.mark.parametrize(
    ("image_paths", "mask_path", "count"),
    [
        (["imagesTr/liver_{n}.nii.gz"], "labelsTr/liver_{n}.nii.gz", 1),
        (["imagesTr/amos_{n:04d}.nii.gz"], "labelsTr/amos_{n:04d}.nii.gz", 1),
        (["imagesTr/a{n}_0000.nii.gz", "imagesTr/a{n}_0001.nii.gz"], "labelsTr/a{n}.nii.gz", 1),
        (["P{n}/P{n}_t1.nii", "P{n}/P{n}_flair.nii"], "P{n}/P{n}_seg.nii", 2),
        (["case_{n}/imaging.nii.gz"], "case_{n}/segmentation.nii.gz", 1),
        (["volume-{n}.nii"], "segmentation-{n}.nii", 1),
    ],
)
@pytest.mark.parametrize("mask_axes", ["same", "mirrored", "unset", "unset in the image"])
def test_volumes_have_their_masks_in_any_orientation(tmp_path, image_paths, mask_path, count, mask_axes):
    affine = np.diag([-2.0, 2, 2, 1])
    for n in range(3):
        voxels = (
            np.stack([make_texture(4 * n + z, 2000, (24, 30)) for z in range(4)], 2).astype(np.int16) - 1000
        )
        voxels[..., 0] = -1000  # a blank slice, which is left out
        for path in image_paths:
            write_nifti(tmp_path / path.format(n=n), voxels, np.eye(4) if "image" in mask_axes else affine)
        mask = np.uint8(voxels > 0)
        forms = {"same": (mask, affine), "mirrored": (mask[::-1], abs(affine)), "unset": (mask, np.eye(4))}
        write_nifti(tmp_path / mask_path.format(n=n), *forms.get(mask_axes, forms["same"]))
    index = index_folder(tmp_path)
    assert_masks_fit(index, 9 * count, size=20)
    assert "PatientID" not in str(index.warnings)


def test_the_test_images_of_nnunet_are_not_trained_on(tmp_path):
    fill(tmp_path, "imagesTr/a{n}_0000.png", "labelsTr/a{n}.png")
    write_picture(tmp_path / "imagesTs/b1_0000.png", make_texture(0))
    assert [Path(page.path).name for page, _ in index_folder(tmp_path).test] == ["b1_0000.png"]


def test_masks_that_count_from_zero_are_not_paired_off_by_one(tmp_path):
    fill(tmp_path, "images/{n}.png", "masks/{n}.png")
    (tmp_path / "images/0.png").rename(tmp_path / "images/12.png")
    index = index_folder(tmp_path)
    assert (index.masks, "count from 0" in index.warnings[0]) == ({}, True)


def test_the_suggested_pattern_also_keeps_a_second_annotator_out(tmp_path):
    for annotator in ("1stHO", "2ndHO"):
        fill(tmp_path, "Image_{n:02d}L.png", f"Image_{{n:02d}}L_{annotator}.png")
    with pytest.raises(DanceError, match=r"'\*_1stHO.png'"):
        index_folder(tmp_path)
    assert_masks_fit(index_folder(tmp_path, layout=Layout(mask_files="*_1stHO.png")))


@pytest.mark.parametrize("form", ["box", "bicubic", "opacity", "dark JPEG"])
def test_blurred_and_unusual_binary_masks_have_one_class(tmp_path, form):
    image = make_texture(0, shape=(64, 64))
    large = make_texture(0, shape=(128, 128)) > 127
    mask = Image.fromarray(np.uint8(76) * large)
    if form in ("box", "bicubic"):
        mask = mask.resize((64, 64), Image.Resampling[form.upper()])
    elif form == "opacity":
        mask = Image.fromarray(np.uint8([0, 0, 0, 255]) * large[..., None])
    write_picture(tmp_path / "1.png", image)
    mask.save(tmp_path / ("1_mask.jpg" if form == "dark JPEG" else "1_mask.png"))
    assert_masks_fit(index_folder(tmp_path), 1, size=64)


@pytest.mark.parametrize("levels", [(255, 0, 0), (255, 128, 0), (1, 0, 0)])
def test_a_background_other_than_zero_needs_its_flag(tmp_path, levels):
    image = np.pad(make_texture(0, shape=(20, 28)), 2)
    classes = image // 86
    write_picture(tmp_path / "1.png", image)
    write_picture(tmp_path / "1_mask.png", np.uint8(levels)[classes])
    index = index_folder(tmp_path)
    assert (len(index.train), index.masks) == (1, {})
    assert f"--mask-background {levels[0]}" in index.warnings[0]
    index = index_folder(tmp_path, layout=Layout(mask_background=levels[0]))
    expected = np.pad(classes.clip(max=len(set(levels)) - 1), ((4, 4), (0, 0)))
    assert np.array_equal(read_masks(index, size=32, pad=True)[0], expected)
    assert read_masks(index_folder(tmp_path, layout=Layout(mask_background=0)))[0, 0, 0] > 0
    with pytest.raises(DanceError, match="--mask-background 7: no mask has"):
        index_folder(tmp_path, layout=Layout(mask_background=7))


def test_numbered_objects_can_be_one_class(tmp_path):
    image = make_texture(0)
    write_picture(tmp_path / "1.bmp", image)
    write_picture(tmp_path / "1_anno.bmp", (image > 127) * (image // 32))
    assert_masks_fit(index_folder(tmp_path, layout=Layout(binary_masks=True)), 1)


@pytest.mark.parametrize("path", ["overlays/{n}.png", "scans/{n}_overlay.jpg", "MaskOverlay/{n}.png"])
def test_overlays_are_not_trained_on(tmp_path, path):
    fill(tmp_path, "scans/{n}.png", "masks/{n}.png")
    fill(tmp_path, path, "masks/{n}.png")
    index = index_folder(tmp_path)
    assert_masks_fit(index)
    assert "12 files with an overlay" in index.left_out[0]


def test_a_flag_leaves_out_any_other_files(tmp_path):
    for folder in ("images", "checked", "old"):
        fill(tmp_path, folder + "/{n}.png", "masks/{n}.png")
    assert "--skip-files" in index_folder(tmp_path).warnings[0]
    assert_masks_fit(index_folder(tmp_path, layout=Layout(skip_files="checked/*|old/*")))
    with pytest.raises(DanceError, match=r"--skip-files 'new/\*' matches no file"):
        index_folder(tmp_path, layout=Layout(skip_files="old/*|new/*"))


@pytest.mark.parametrize(
    ("path", "paper", "side"),
    [("pen/{}.png", 255, 32), ("photos/{}_sketch.png", 0, 32), ("signs/{}.png", 0, 40)],
)
def test_drawings_that_are_numbered_like_photographs_are_trained_on(tmp_path, path, paper, side):
    for n in range(COUNT):
        write_picture(tmp_path / f"photos/{n}.png", make_texture(n))
        write_picture(tmp_path / path.format(n), np.uint8([paper, 255 - paper])[np.eye(side, k=n, dtype=int)])
    assert len(index_folder(tmp_path).train) == 2 * COUNT


def write_series(root, image_path, mask_path=None):
    voxels = np.stack([make_texture(n, 2000) for n in range(COUNT)]).astype(np.int16) - 1000
    tags = {"ImageOrientationPatient": [-1, 0, 0, 0, -1, 0]}
    for n, pixels in enumerate(voxels):
        write_dicom(root / image_path.format(n), pixels, **tags)
        if mask_path:
            tags_of_mask = {"RescaleSlope": 1, "RescaleIntercept": -1024, "SeriesInstanceUID": "1.2"}
            write_dicom(root / mask_path.format(n), np.uint8(pixels > 0), **tags_of_mask)
    return voxels


@pytest.mark.parametrize("path", ["liver/IM{}", "SE1/IM{}", "SE3/IM{}", "SE2/IM10{}"])
def test_dicom_masks_are_left_out_until_a_flag_names_them(tmp_path, path):
    write_series(tmp_path, "SE2/IM{}", path)
    index = index_folder(tmp_path)
    assert {page.path for page, _ in index.train} == {f"{tmp_path}/SE2/IM{n}" for n in range(COUNT)}
    assert "--mask-files" in index.left_out[0]
    assert len(index_folder(tmp_path, layout=Layout(mask_files="none")).train) == 2 * COUNT
    if not path.startswith("SE2"):
        assert_masks_fit(index_folder(tmp_path, layout=Layout(mask_files=path.replace("IM{}", "*"))))


def test_a_volume_of_few_values_is_not_trained_on(tmp_path):
    for n in range(4):
        voxels = np.stack([make_texture(n)] * 2, 2)
        write_nifti(tmp_path / f"{n}.nii", voxels // 128 if n % 2 else voxels)
    assert {Path(page.path).stem for page, _ in index_folder(tmp_path).train} == {"0", "2"}


@pytest.mark.parametrize("name", ["mask.nii.gz", "masks/1.nii", "a.dcm", "masks/a.dcm"])
def test_a_mask_of_a_whole_series_is_left_out_with_a_remedy(tmp_path, name):
    masks = np.uint8(write_series(tmp_path, "images/{}.dcm") > 0)
    if name.endswith(".dcm"):
        write_dicom(tmp_path / name, masks, "SEG")
    else:
        write_nifti(tmp_path / name, masks.T)
    index = index_folder(tmp_path)
    assert (len(index.train), index.masks) == (COUNT, {})
    assert {"a.dcm": "--masks", "masks/a.dcm": "cannot be read"}.get(name, "dcm2niix") in index.left_out[0]


def test_unnamed_masks_in_the_folders_of_cases_are_refused(tmp_path):
    fill(tmp_path, "IMD{n}/IMD{n}_Dermoscopic/IMD{n}.bmp", "IMD{n}/IMD{n}_lesion/IMD{n}_lesion.bmp")
    with pytest.raises(DanceError, match=r"--mask-files '\*_lesion.bmp'"):
        index_folder(tmp_path)


def test_unnamed_masks_do_not_displace_their_scans(tmp_path):
    for n, pixels in enumerate(write_series(tmp_path, "DICOM_anon/IMG-{}.dcm")):
        write_picture(tmp_path / f"Ground/liver-{n}.png", pixels > 0)
    with pytest.raises(DanceError, match="--mask-files"):
        index_folder(tmp_path)


def test_shapes_on_black_may_be_a_class_of_their_own(tmp_path):
    fill(tmp_path, "photos/{n}.png", "shapes/{n}.png")
    index = index_folder(tmp_path, labels=True)
    assert (index.class_names, "look like masks" in index.warnings[0]) == (["photos", "shapes"], True)
    with pytest.raises(DanceError, match="look like masks"):
        index_folder(tmp_path)
