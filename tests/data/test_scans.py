"""DICOM and NIfTI folders. The oracles are highdicom, and nibabel's own scaling and reorientation."""

import gzip
import json
import pickle
import shutil
import tracemalloc
from pathlib import Path

import highdicom
import nibabel
import numpy as np
import pydicom
import pytest
from nibabel.testing import data_path
from PIL import Image
from pydicom.data import get_testdata_file
from scan_files import index_folder, make_texture, read_images, write_dicom, write_nifti, write_picture

from dance.data import Fit, FolderDataset, Layout
from dance.data.scans import nifti
from dance.data.sites.held_out import hold_out
from dance.errors import DanceError

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
STEP = 1 / 32767  # converted slices are kept as int16


def ship(folder, name):
    """Copies a file of pydicom or pydicom-data, without its extension."""
    if name.startswith("dicomdirtests"):
        path = Path(pydicom.data.data_manager.DATA_ROOT, "test_files", name)
    else:
        path = get_testdata_file(f"{name}.dcm", download=False)
    if path is None:
        pytest.skip("it needs pydicom-data")
    folder.mkdir(parents=True, exist_ok=True)
    return shutil.copy(path, folder / Path(name).name)


def scale(values, black, white):
    return np.clip((values - black) / (white - black), 0, 1)


@pytest.mark.parametrize("window", [None, (-160, 240)])
@pytest.mark.parametrize("name", ["CT_small", "693_J2KI", "eCT_Supplemental"])
def test_ct_has_one_window_in_hounsfield_units(tmp_path, name, window):
    image = highdicom.imread(ship(tmp_path, name))
    index = index_folder(tmp_path, value_range=window)
    assert (index.unit, index.value_range) == ("HU", window or (-1000, 1000))
    options = {"apply_real_world_transform": False, "apply_voi_transform": False}
    frames = [image.get_frame(n + 1, **options) for n in range(image.number_of_frames)]
    expected = scale(np.stack(frames), *index.value_range)
    if name == "eCT_Supplemental":  # its rows run to the patient's right
        expected = expected[:, :, ::-1]
    np.testing.assert_allclose(read_images(index)[:, 0], expected, atol=STEP)


@pytest.mark.parametrize("name", ["dicomdirtests/77654033/CR1/6154", "RG3_J2KI", "vlut_04"])
def test_a_radiograph_has_its_own_window_and_is_inverted_after_it(tmp_path, name):
    expected = highdicom.imread(ship(tmp_path, name)).get_frame(1, apply_voi_transform=True)
    np.testing.assert_allclose(read_images(index_folder(tmp_path))[0, 0], expected, atol=1e-3)


@pytest.mark.parametrize("name", ["examples_ybr_color", "examples_palette", "examples_rgb_color"])
def test_ultrasound_has_its_colours_few_frames_and_a_warning(tmp_path, name):
    image = highdicom.imread(ship(tmp_path, name))
    index = index_folder(tmp_path)
    assert len(index.train) == min(image.number_of_frames, 16)
    expected = image.get_frame(1, apply_icc_profile=False)
    expected = expected / (65535 if expected.max() > 255 else 255)
    np.testing.assert_allclose(read_images(index)[0].transpose(1, 2, 0), expected, atol=1 / 255)
    assert "burned-in text" in index.warnings[0]


@pytest.mark.parametrize(
    "name", ["MR_small_bigendian", "MR_small_implicit", "MR_small_RLE", "MR_small_jp2klossless"]
)
def test_all_encodings_give_one_image(tmp_path, name):
    ship(tmp_path / "plain", "MR_small")
    ship(tmp_path / "other", name)
    plain, other = (read_images(index_folder(tmp_path / kind)) for kind in ("plain", "other"))
    assert np.array_equal(plain, other)
    assert (plain.min(), plain.max()) == (0, 1)


def test_a_file_without_a_preamble_and_a_syntax_is_read(tmp_path):
    dataset = write_dicom(tmp_path / "whole" / "1", make_texture(0, 900))
    del dataset.file_meta
    dataset.preamble = None
    (tmp_path / "bare").mkdir()
    dataset.save_as(tmp_path / "bare" / "IM1", implicit_vr=True, little_endian=True)
    assert np.array_equal(*(read_images(index_folder(tmp_path / kind)) for kind in ("whole", "bare")))


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("dicomdirtests/DICOMDIR", "without a scan"),
        ("test-SR", "without a scan"),
        ("rtdose", "without a scan"),
        ("liver_1frame", "--masks reads it"),
        ("dicomdirtests/98892001/CT2N/6293", "localizer"),
        ("MR_truncated", "cut short"),
        ("JPGExtended", "needs a decoder"),
    ],
)
def test_other_files_are_left_out_with_their_reason(tmp_path, name, reason):
    ship(tmp_path, name)
    with pytest.raises(DanceError, match=reason):
        index_folder(tmp_path)
    ship(tmp_path / "class", "CT_small")
    index = index_folder(tmp_path, labels=True)
    assert len(index.train) == 1
    assert reason in index.left_out[0]


def test_a_mosaic_names_its_converter(tmp_path):
    shutil.copy(data_path / "0.dcm", tmp_path)
    with pytest.raises(DanceError, match="dcm2niix"):
        index_folder(tmp_path)


def test_a_missing_decoder_names_gdcm(tmp_path):
    if pydicom.pixels.get_decoder(pydicom.uid.JPEGLosslessSV1).is_available:
        pytest.skip("a decoder is installed")
    ship(tmp_path, "SC_rgb_jpeg_gdcm")
    with pytest.raises(DanceError, match="pip install python-gdcm") as caught:
        index_folder(tmp_path)
    assert "pylibjpeg" not in str(caught.value)


def test_padding_is_black_also_if_it_is_the_highest_value(tmp_path):
    pixels = np.array([[63536, 1024], [24, 2024]], np.uint16)
    write_dicom(tmp_path / "1", pixels, RescaleSlope=1, RescaleIntercept=-1024, PixelPaddingValue=63536)
    np.testing.assert_allclose(read_images(index_folder(tmp_path))[0, 0], [[0, 0.5], [0, 1]], atol=STEP)


def test_mri_is_scaled_by_its_series_and_not_by_its_slices(tmp_path):
    for patient, gain in (("A", 1), ("B", 20)):
        for number, white in enumerate((1000, 500)):
            pixels = make_texture(0, white) * np.uint16(gain)
            write_dicom(tmp_path / f"{patient}{number}", pixels, "MR", patient, WindowCenter=5, WindowWidth=9)
    first, dark, second, _ = read_images(index_folder(tmp_path))
    np.testing.assert_allclose(first, second, atol=2 * STEP)
    assert dark.mean() / first.mean() == pytest.approx(0.5, abs=0.02)


@pytest.mark.parametrize("transposes", [False, True])
@pytest.mark.parametrize("signs", [(1, 1), (-1, 1), (1, -1), (-1, -1)])
def test_one_patient_looks_the_same_in_all_orientations_of_both_formats(tmp_path, signs, transposes):
    shown = make_texture(0, 2000, (8, 12)).astype(np.int16) - 1000  # rows run back, and columns left
    stored = shown[:: signs[0], :: signs[1]]
    down, right = np.array([0, signs[0], 0]), np.array([signs[1], 0, 0])
    if transposes:
        stored, down, right = stored.T, right, down
    cosines = [*map(int, right), *map(int, down)]
    write_dicom(tmp_path / "dicom" / "1", np.ascontiguousarray(stored), ImageOrientationPatient=cosines)
    affine = np.eye(4)
    affine[:3, :3] = np.diag([-2, -2, 2]) @ np.stack([down, right, [0, 0, 1]], 1)  # NIfTI's axes are RAS
    write_nifti(tmp_path / "nifti" / "1.nii", np.stack([stored] * 2, 2), affine)
    for kind in ("dicom", "nifti"):
        index = index_folder(tmp_path / kind, layout=Layout(modality="ct"))
        np.testing.assert_allclose(read_images(index)[0, 0], scale(shown, -1000, 1000), atol=STEP)


@pytest.mark.parametrize(
    ("name", "channel"),
    [
        ("anatomical.nii", None),
        ("functional.nii", 7),
        ("example4d.nii.gz", 1),
        ("resampled_anat_moved.nii", None),
    ],
)
def test_nibabels_files_are_scaled_and_turned(tmp_path, name, channel):
    image = nibabel.as_closest_canonical(nibabel.load(shutil.copy(data_path / name, tmp_path)))
    voxels = image.get_fdata() if channel is None else image.get_fdata()[..., channel]
    index = index_folder(tmp_path, layout=Layout(channel=channel))
    slices = [image.page for image in index.train]
    black, white = slices[0].window
    expected = np.nan_to_num(scale(voxels[::-1, ::-1].T[[each.number for each in slices]], black, white))
    np.testing.assert_allclose(read_images(index)[:, 0], expected, atol=2 * STEP)
    assert 0 < np.mean(voxels > white) < 0.01
    assert index.value_range is None


def test_thick_slices_are_taken_as_acquired_and_oblong_pixels_are_stretched(tmp_path):
    voxels = np.random.default_rng(0).integers(999, size=(5, 20, 10), dtype=np.int16)
    write_nifti(tmp_path / "1.nii", voxels, np.diag([6.0, 1, 2, 1]))
    assert read_images(index_folder(tmp_path)).shape == (5, 1, 20, 20)


def test_ct_volumes_are_told_by_their_air_or_by_dataset_json(tmp_path):
    tissue = np.random.default_rng(0).integers(-200, 300, (12, 12, 4), np.int16)
    write_nifti(tmp_path / "imagesTr" / "a1.nii.gz", tissue)
    assert "--modality CT" in index_folder(tmp_path).warnings[0]
    write_nifti(
        tmp_path / "imagesTr" / "a2.nii.gz", np.pad(tissue, ((2, 2), (2, 2), (0, 0)), constant_values=-1000)
    )
    with pytest.raises(DanceError, match=r"mixes .*--modality CT"):
        index_folder(tmp_path)
    assert index_folder(tmp_path, layout=Layout(modality="CT")).unit == "HU"
    (tmp_path / "dataset.json").write_text(json.dumps({"modality": {"0": "CT"}}))
    assert index_folder(tmp_path).unit == "HU"


def test_a_modality_is_chosen_among_dicom_files(tmp_path):
    for name in ("CT_small", "MR_small"):
        ship(tmp_path, name)
    with pytest.raises(DanceError, match="--modality"):
        index_folder(tmp_path)
    assert [
        Path(page.path).name for page, _ in index_folder(tmp_path, layout=Layout(modality="MR")).train
    ] == ["MR_small"]


@pytest.mark.parametrize(("num_pictures", "suffix"), [(2, ".dcm"), (10, ".png")])
def test_converted_pictures_stay_the_images_and_a_viewers_icons_do_not(tmp_path, num_pictures, suffix):
    for number in range(30):
        write_dicom(tmp_path / f"{number}.dcm", make_texture(number, 900))
    for number in range(num_pictures):
        write_picture(tmp_path / f"{number}.png", make_texture(number))
    assert {Path(page.path).suffix for page, _ in index_folder(tmp_path).train} == {suffix}


@pytest.mark.parametrize("has_ids", [True, False])
def test_patients_are_held_out_whole_by_their_tags(tmp_path, has_ids):
    for number in range(80):
        patient = f"MRN{number % 8}"
        tags = {"StudyInstanceUID": f"1.2.{number % 8 if not has_ids else number}"}
        write_dicom(
            tmp_path / f"{number}", make_texture(number, 900), "CT", patient if has_ids else "ANON", **tags
        )
    split = hold_out(index_folder(tmp_path))
    train, held_out = (
        {int(Path(page.path).name) % 8 for page, _ in part} for part in (split.train, split.held_out)
    )
    assert (len(train), len(held_out)) == (7, 1)
    assert "MRN" not in split.description


def test_a_volume_is_decoded_once_and_no_volume_stays_in_memory(tmp_path, monkeypatch):
    voxels = np.random.default_rng(0).integers(999, size=(128, 128, 40), dtype=np.int16)
    for number in range(6):
        write_nifti(tmp_path / f"{number}.nii", voxels)
    index = index_folder(tmp_path)
    loads = []
    load = nifti._load
    monkeypatch.setattr(nifti, "_load", lambda *arguments: loads.append(1) or load(*arguments))
    dataset = FolderDataset(index.train, Fit(size=128))
    dataset[0]
    tracemalloc.start()
    for row in np.random.default_rng(0).permutation(len(dataset)):
        dataset[row]
    _, peak_nbytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(loads) == 6
    assert peak_nbytes < 2 * voxels.nbytes
    assert np.array_equal(pickle.loads(pickle.dumps(dataset))[77][0], dataset[77][0])


def test_a_huge_volume_is_refused_by_its_header(tmp_path):
    header = nibabel.Nifti1Header()
    header.set_data_shape((2000, 2000, 2000))
    (tmp_path / "1.nii.gz").write_bytes(gzip.compress(header.binaryblock + bytes(100)))
    with pytest.raises(DanceError, match="the limit is 1,073,741,824"):
        index_folder(tmp_path)


def test_damaged_volumes_and_frames_are_left_out(tmp_path):
    write_nifti(tmp_path / "sound.nii.gz", np.random.default_rng(0).random((9, 9, 3), np.float32))
    (tmp_path / "cut.nii.gz").write_bytes((tmp_path / "sound.nii.gz").read_bytes()[:500])
    index = index_folder(tmp_path)
    assert (len(index.train), "cut.nii.gz" in index.left_out[0]) == (3, True)
    path = Path(ship(tmp_path / "dicom", "MR_small_jp2klossless"))
    path.write_bytes(path.read_bytes().replace(b"\xff\x4f\xff\x51", bytes(4)))
    with pytest.raises(DanceError, match="not a readable scan"):
        index_folder(tmp_path / "dicom")


def test_the_pet_channel_of_nnunet_is_no_ct(tmp_path):
    for channel in range(2):
        write_nifti(
            tmp_path / f"imagesTr/a1_000{channel}.nii", np.random.default_rng(0).random((9, 9, 3), np.float32)
        )
    (tmp_path / "dataset.json").write_text(json.dumps({"channel_names": {"0": "CT", "1": "PET"}}))
    assert [index_folder(tmp_path, layout=Layout(channel=channel)).unit for channel in range(2)] == ["HU", ""]


def test_folders_give_the_patients_of_anonymous_radiographs_of_a_survey(tmp_path):
    for number in range(60):
        path = tmp_path / f"{number % 12:03d}" / f"{number}"
        write_dicom(path, make_texture(number, 900), "CR", "ANON", SeriesDescription="Skeletal survey")
    assert hold_out(index_folder(tmp_path)).description.startswith("10 held out by patient")


@pytest.mark.parametrize(
    ("path", "side", "count", "suffix"),
    [
        ("Viewer/{}.png", 99, 30, ".dcm"),
        ("b{}.gif", 16, 10, ".dcm"),
        ("b{}.png", 99, 10, ".png"),
        ("b{}.png", 16, 20, ".png"),
    ],
)
def test_many_icons_do_not_displace_the_scans(tmp_path, path, side, count, suffix):
    for number in range(20):
        write_dicom(tmp_path / f"{number}.dcm", make_texture(number, 900))
    for number in range(count):
        write_picture(tmp_path / path.format(number), make_texture(number, shape=(side, side)))
    assert {Path(page.path).suffix for page, _ in index_folder(tmp_path).train} == {suffix}


@pytest.mark.parametrize(
    ("path", "count", "num_pages", "num_volumes"),
    [("{}.tif", 2, 6, 2), ("png/slice_{}.png", 11, 1, 12), ("viewer_export/{}.png", 10, 1, 1)],
)
def test_conversions_of_volumes_stay_the_images(tmp_path, path, count, num_pages, num_volumes):
    for number in range(num_volumes):
        volume = np.stack([make_texture(number + depth, 900) for depth in range(4)], 2).astype(np.int16)
        nibabel.save(nibabel.Nifti1Image(volume, np.eye(4)), tmp_path / f"case{number}.nii")
    for number in range(count):
        target = tmp_path / path.format(number)
        target.parent.mkdir(exist_ok=True)
        first, *rest = [Image.fromarray(make_texture(page).astype(np.uint8)) for page in range(num_pages)]
        first.save(target, save_all=bool(rest), append_images=rest)
    index = index_folder(tmp_path)
    assert [Path(page.path).suffix for page, _ in index.train] == [Path(path).suffix] * count * num_pages


def make_table(bits, entries):
    table = pydicom.Dataset()
    table.add_new("LUTDescriptor", "US", bits and [2048, 0, bits])
    table.add_new("LUTData", "OW", bits and entries.tobytes())
    return {"VOILUTSequence": [table]}


@pytest.mark.parametrize(
    "tags",
    [
        {"RescaleSlope": None, "RescaleIntercept": None},
        {"RescaleIntercept": -1024, "WindowCenter": 0},
        {"WindowCenter": 30000},
        make_table(None, None),
        make_table(8, np.uint16(np.arange(2048) // 8)),
        make_table(8, np.uint8(np.arange(2048) // 8)),
        make_table(16, np.uint16(np.arange(2048) * 2)),
    ],
)
def test_flawed_windows_and_tables_keep_a_ramp(tmp_path, tags):
    ramp = np.arange(2048, dtype=np.uint16).reshape(32, 64)
    write_dicom(tmp_path / "1", ramp, "DX", **{"WindowCenter": 1024, "WindowWidth": 2048} | tags)
    np.testing.assert_allclose(read_images(index_folder(tmp_path))[0, 0], ramp / 2047, atol=0.01)


def test_an_aspect_ratio_stands_for_the_spacing(tmp_path):
    write_dicom(tmp_path / "1", make_texture(0), "US", PixelAspectRatio=[2, 1])
    assert read_images(index_folder(tmp_path)).shape == (1, 1, 64, 32)


def test_a_rounded_quaternion_turns_a_volume_as_the_exact_one(tmp_path):
    images = []
    for length in (1, 1.0000004):
        volume = nibabel.Nifti1Image(np.dstack([make_texture(0)] * 2), None)
        volume.header["qform_code"] = 1
        volume.header["quatern_c"] = length
        nibabel.save(volume, tmp_path / "1.nii")
        images.append(read_images(index_folder(tmp_path)))
    assert np.array_equal(*images)


@pytest.mark.parametrize("name", ["1.nrrd", "1.mhd", "1.img"])
def test_other_volumes_are_told_to_become_nifti(tmp_path, name):
    (tmp_path / name).write_text("a volume")
    with pytest.raises(DanceError, match="convert them to NIfTI"):
        index_folder(tmp_path)


def test_flat_banners_and_low_counts_do_not_make_masks_of_scans(tmp_path):
    screen = np.zeros((200, 32), np.uint8)
    screen[:80] = 90
    screen[80:90] = np.arange(320).reshape(10, 32) % 256
    write_dicom(tmp_path / "1", screen, "US")
    write_dicom(tmp_path / "2", np.uint8(np.random.default_rng(0).poisson(2, (32, 32))), "NM")
    assert len(index_folder(tmp_path).train) == 2


def test_phantoms_alone_are_images(tmp_path):
    write_dicom(tmp_path / "1", np.int16(-1000) * (make_texture(0) > 127))
    index = index_folder(tmp_path)
    assert (len(index.train), "look like masks" in index.warnings[0]) == (1, True)


@pytest.mark.parametrize(
    ("description", "is_read"),
    [
        *((text, False) for text in ("3 Plane Loc", "Localizers", "Scout1", "AAHScout", "Survey_SHC")),
        *((text, True) for text in ("WB skeletal survey 1mm", "T1 AX", "local T2", "block 3")),
    ],
)
def test_a_localizer_is_told_by_its_description(tmp_path, description, is_read):
    write_dicom(tmp_path / "1", make_texture(0, 900), "MR")
    write_dicom(tmp_path / "2", make_texture(1, 900), "MR", SeriesDescription=description)
    assert len(index_folder(tmp_path).train) == 1 + is_read


def test_phase_maps_do_not_change_the_window_of_their_series(tmp_path):
    write_dicom(tmp_path / "1", make_texture(0, 900), "MR", ImageType=["ORIGINAL", "PRIMARY", "M"])
    alone = read_images(index_folder(tmp_path))
    write_dicom(tmp_path / "2", make_texture(1, 4095), "MR", ImageType=["ORIGINAL", "PRIMARY", "P"])
    index = index_folder(tmp_path)
    assert np.array_equal(read_images(index), alone)
    assert "with a phase map (such as 2)" in index.left_out[0]


def test_pet_beside_ct_is_named_also_after_the_flag_that_makes_it_ct(tmp_path):
    voxels = np.random.default_rng(0).integers(0, 2000, (12, 12, 4), np.int16)
    write_nifti(tmp_path / "CT.nii", voxels - 1000)
    write_nifti(tmp_path / "SUV.nii", voxels / 100)
    with pytest.raises(DanceError, match=r"CT\.nii and SUV\.nii; .*--skip-files"):
        index_folder(tmp_path)
    assert len(index_folder(tmp_path, layout=Layout(skip_files="SUV*")).train) == 4
    [warning] = index_folder(tmp_path, layout=Layout(modality="CT")).warnings
    assert warning.startswith("SUV.nii: no negative values")


def list_folders(images, root):
    return {Path(page.path).relative_to(root).parts[0] for page, _ in images}


def test_a_conversion_is_held_out_with_the_series_beside_it(tmp_path):
    for patient in range(8):
        slices = [make_texture([patient, number], 900) for number in range(6)]
        for number, pixels in enumerate(slices):
            write_dicom(tmp_path / f"{patient}" / "dicom" / f"{number}", pixels, "MR", f"MRN{patient}")
        write_nifti(tmp_path / f"{patient}" / "t1.nii", np.stack(slices, 2))
    index = index_folder(tmp_path, layout=Layout(modality="MR"))
    split = hold_out(index)
    assert len(split.held_out) == 12
    assert list_folders(split.train, tmp_path).isdisjoint(list_folders(split.held_out, tmp_path))
    assert "NIfTI beside DICOM" in index.warnings[0]


def test_folders_within_classes_give_the_patients_if_all_tags_are_equal(tmp_path):
    for number in range(60):
        path = tmp_path / ("benign", "malignant")[number % 2] / f"{number % 12:03d}" / f"{number}"
        write_dicom(path, make_texture(number, 900), "MR", "ANON", StudyInstanceUID="1.2.3")
    assert hold_out(index_folder(tmp_path, labels=True)).description.startswith("10 held out by patient")
