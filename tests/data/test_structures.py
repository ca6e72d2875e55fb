"""Masks with names, and masks on other grids. highdicom writes and reads the DICOM files of the oracle."""

import json
from pathlib import Path

import highdicom
import numpy as np
import pytest
from pydicom import dcmread, uid
from pydicom.data import get_testdata_file
from pydicom.dataset import Dataset
from pydicom.sr.codedict import codes
from scan_files import index_folder, make_texture, read_images, write_dicom, write_nifti, write_picture

from dance.cli import main
from dance.data import Fit, Layout
from dance.data.sites.folder_dataset import MaskReader
from dance.data.sites.mask_classes import COLOUR, MaskClass, infer_meanings
from dance.errors import DanceError
from dance.gan.styled.legend import join_classes

ALL = Layout(structures="*")


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_masks(index):
    pages = [page for page, _ in index.train]
    reader = MaskReader(pages, index, Fit(), 255)
    return np.stack([reader.read(page) for page in pages])


def list_names(index):
    return [mask_class.name for mask_class in index.list_mask_classes()]


def write_series(levels, cosines):
    """Each slice shows its levels, so that a mask must equal its image however that is turned."""
    Path("ct").mkdir()
    images = []
    for number, plane in enumerate(levels):
        image = dcmread(get_testdata_file("CT_small.dcm"))
        del image.PixelPaddingValue
        noise = np.random.default_rng(number).integers(40, size=plane.shape, dtype=np.int16)
        image.set_pixel_data(noise + 100 * plane + 1024, "MONOCHROME2", 16)
        image.ImageOrientationPatient = cosines
        image.ImagePositionPatient = (5 + 3.0 * number * np.cross(cosines[:3], cosines[3:])).round(5).tolist()
        image.PixelSpacing = [0.5, 0.5]
        image.save_as(f"ct/{number}.dcm")
        images.append(image)
    return images


def assert_masks_are_the_levels(index):
    assert np.array_equal(read_masks(index), np.rint(20 * read_images(index)[:, 0] - 10))


def draw_levels():
    levels = np.zeros((3, 20, 24), np.uint8)
    levels[:2, 3:14, 2:18] = 1
    levels[1, 5:8, 4:9] = 2
    return levels


COSINES = [[1, 0, 0, 0, 1, 0], [0, -1, 0, -1, 0, 0], [0.8, 0.6, 0, 0, 0, -1]]


@pytest.mark.parametrize("cosines", COSINES)
@pytest.mark.parametrize("kind", ["BINARY", "FRACTIONAL", "LABELMAP"])
def test_a_seg_lies_on_its_series_with_the_smaller_structure_on_top(cosines, kind):
    levels = draw_levels()
    images = write_series(levels, cosines)
    segments = [
        highdicom.seg.SegmentDescription(number, name, codes.SCT.Tissue, codes.SCT.Tissue, "MANUAL")
        for number, name in ((1, "tumour"), (2, "liver"))
    ]
    areas = np.stack([levels == 2, levels == 1 if kind == "LABELMAP" else levels > 0], -1)
    identifiers = (highdicom.UID(), 2, highdicom.UID(), 1, "maker", "model", "1", "1")
    highdicom.seg.Segmentation(images, areas, kind, segments, *identifiers).save_as("ct/outlines.dcm")
    write_dicom("ct/other.dcm", make_texture(0, 900).astype(np.int16), patient="P2")
    index = index_folder("ct", layout=Layout(structures="*", skip_files="other.dcm"))
    assert list_names(index) == ["liver", "tumour"]
    assert_masks_are_the_levels(index)
    index = index_folder("ct", layout=Layout(structures="Tumour|spleen"))
    assert (list_names(index), len(index.masks), len(index.train)) == (["tumour"], 3, 4)
    assert "no mask has 'spleen'" in index.warnings[0]
    with pytest.raises(DanceError, match="no mask has 'lung'; they have liver, tumour"):
        index_folder("ct", layout=Layout(structures="lung"))


def test_a_seg_that_is_paired_by_its_name_means_what_it_does_in_a_table():
    levels = draw_levels()[:1]
    segment = highdicom.seg.SegmentDescription(1, "liver", codes.SCT.Tissue, codes.SCT.Tissue, "MANUAL")
    identifiers = (highdicom.UID(), 2, highdicom.UID(), 1, "maker", "model", "1", "1")
    images = write_series(levels, COSINES[0])
    highdicom.seg.Segmentation(images, levels > 0, "BINARY", [segment], *identifiers).save_as("ct/0_seg.dcm")
    index = index_folder("ct")
    assert list_names(index) == ["liver"]
    assert_masks_are_the_levels(index)


@pytest.mark.parametrize("cosines", COSINES)
def test_contours_have_the_pixels_whose_centres_they_enclose_and_holes(cosines):
    levels = draw_levels()
    levels[0, 6:9, 6:12] = 0
    images = write_series(levels, cosines)

    def build(**tags):
        dataset = Dataset()
        dataset.update(tags)
        return dataset

    def outline(number, top, bottom, left, right):
        locate = highdicom.spatial.ImageToReferenceTransformer.for_image(images[number])
        points = locate(np.array([(left, top), (right, top), (right, bottom), (left, bottom)], float))
        return build(ContourGeometricType="CLOSED_PLANAR", ContourData=points.round(3).ravel().tolist())

    contours = [
        [outline(1, 5, 8, 4, 9)],
        [*(outline(n, 3, 14, 2, 18) for n in (0, 1)), outline(0, 6, 9, 6, 12)],
    ]
    build(
        SOPClassUID=uid.RTStructureSetStorage,
        SOPInstanceUID=uid.generate_uid(),
        Modality="RTSTRUCT",
        ReferencedFrameOfReferenceSequence=[build(FrameOfReferenceUID=images[0].FrameOfReferenceUID)],
        StructureSetROISequence=[
            build(ROINumber=n, ROIName=x) for n, x in enumerate(["tumour", "liver", "iso"])
        ],
        ROIContourSequence=[build(ReferencedROINumber=n, ContourSequence=x) for n, x in enumerate(contours)],
    ).save_as("ct/plan.dcm", implicit_vr=True, little_endian=True, enforce_file_format=True)
    index = index_folder("ct", layout=ALL)
    assert (list_names(index), index.left_out) == (["liver", "tumour"], ())
    assert_masks_are_the_levels(index)


def test_each_organ_may_have_a_file():
    levels = draw_levels().T
    for case in ("s1", "s2"):
        write_nifti(
            f"site/{case}/ct.nii", (100 * levels + make_texture(0, 40, (24, 20))[..., None]).astype("i2")
        )
        for name, area in (("left_lung", levels > 0), ("tumour", levels == 2), ("spleen", levels > 2)):
            write_nifti(f"site/{case}/segmentations/{name}.nii", area.astype(np.uint8))
    assert "--structures" in index_folder("site").warnings[-1]
    index = index_folder("site", layout=Layout(structures="Left lung|tumour"))
    assert list_names(index) == ["left_lung", "tumour"]
    assert np.array_equal(read_masks(index)[:3], levels[::-1, ::-1].T)


def test_polygons_and_run_lengths_of_coco_belong_to_the_nearest_file():
    square = {"image_id": 1, "category_id": 7, "segmentation": [[2, 3, 18, 3, 18, 14, 2, 14]]}
    column = {"image_id": 1, "category_id": 9, "segmentation": {"size": [20, 24], "counts": [85, 3, 392]}}
    for part, annotations in (("a", [column, square]), ("b", [])):
        write_picture(f"site/{part}/images/1.png", make_texture(0, shape=(20, 24)))
        content = {
            "images": [{"id": 1, "file_name": "images\\1.png", "height": 20, "width": 24}],
            "annotations": annotations,
            "categories": [{"id": 7, "name": "gland"}, {"id": 9, "name": "nucleus"}],
        }
        Path(f"site/{part}/coco.json").write_text(json.dumps(content))
    expected = np.zeros((2, 20, 24))
    expected[0, 3:14, 2:18] = 1
    expected[0, 5:8, 4] = 2
    assert np.array_equal(read_masks(index_folder("site", layout=ALL)), expected)
    assert not index_folder("site").masks


@pytest.mark.parametrize(("ending", "name"), [("txt", "YOLO"), ("json", "LabelMe"), ("seg.nrrd", "NRRD")])
def test_other_formats_are_refused_by_name(ending, name, capsys):
    write_picture("site/1.png", make_texture(0))
    Path(f"site/1.{ending}").write_text("{}")
    assert main(["fit", "site", "--masks", "--dry-run"]) == 2
    assert name in capsys.readouterr().err


@pytest.mark.parametrize(
    ("change", "mapping", "fits"),
    [
        (lambda x: x[2:18, 3:14], [[1, 0, 0, 2], [0, 1, 0, 3], [0, 0, 1, 0]], True),
        (lambda x: np.pad(x, 2), [[1, 0, 0, -2], [0, 1, 0, -2], [0, 0, 1, -2]], True),
        (lambda x: x[::-1].swapaxes(0, 2), [[0, 0, -1, 23], [0, 1, 0, 0], [1, 0, 0, 0]], True),
        (lambda x: x, [[1, 0, 0, 3], [0, 1, 0, 0], [0, 0, 1, 0]], False),
        (lambda x: x, [[1, 0, 0, 0.5], [0, 1, 0, 0], [0, 0, 1, 0]], False),
        (lambda x: x, [[1.02, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 0]], False),
        (lambda x: x, [[1, 0, 0, 0], [0, -1, 0, 0], [0, 0, 1, 0]], False),
    ],
)
def test_a_volume_takes_a_mask_only_if_their_voxels_agree_in_space(change, mapping, fits):
    levels = draw_levels().T
    affine = np.array([[0.8, 0.6, 0, 31], [-0.6, 0.8, 0, -7], [0, 0, 3, 2], [0, 0, 0, 1]])
    write_nifti(
        "site/images/1.nii", (100 * levels + make_texture(0, 40, (24, 20))[..., None]).astype("i2"), affine
    )
    write_nifti("site/masks/1.nii", change(levels), affine @ np.array([*mapping, [0, 0, 0, 1]]))
    index = index_folder("site")
    if fits:
        assert np.array_equal(read_masks(index), levels[::-1, ::-1].T)
    else:
        assert (index.masks, "its grid" in index.left_out[0]) == ({}, True)


@pytest.mark.parametrize(
    "labels",
    [{"background": 0, "liver": 1, "ignore": 2, "all": [1, 2]}, {"0": "air", "1": "liver", "2": "ignore"}],
)
def test_dataset_json_names_the_classes_and_the_pixels_to_ignore(labels):
    write_picture("site/imagesTr/a1_0000.png", make_texture(0, shape=(20, 24)))
    write_picture("site/labelsTr/a1.png", draw_levels()[1])
    Path("site/dataset.json").write_text(json.dumps({"labels": labels}))
    index = index_folder("site")
    assert index.list_mask_classes() == [MaskClass(1, "liver", 1)]
    assert np.array_equal(read_masks(index)[0], np.uint8([0, 1, 255])[draw_levels()[1]])
    assert index.earlier_mask_classes == {1: 1, 2: 2}


@pytest.mark.parametrize(
    ("codes", "has_palette", "are_kept"),
    [
        ([7, 15, 18, 255], True, True),
        ([*range(1, 21), 255], False, True),
        (range(2, 41), False, True),
        ([85, 170, 255], False, False),
    ],
)
def test_numbers_above_16_stay_classes_but_levels_of_grey_do_not(codes, has_palette, are_kept):
    meanings = infer_meanings([frozenset([0, *codes])], 0, has_palette)
    assert (meanings.classes == {code: code % 255 for code in codes}) == are_kept
    assert meanings.ignored == ({255} & set(codes) if are_kept else set())


@pytest.mark.parametrize(
    ("first", "second", "numbers", "warns"),
    [
        ([(1, "", 100), (2, "", 200)], [(1, "", 200)], [1, 2, 2], False),
        ([(1, "", 128), (2, "", 255)], [(1, "", 255)], [1, 2, 2], False),
        ([(1, "", COLOUR + 9)], [(1, "", COLOUR + 2), (2, "", COLOUR + 9)], [2, 1, 2], False),
        ([(1, "", 1), (3, "", 3)], [(3, "", 3)], [1, 3, 3], False),
        ([(1, "", 255)], [(1, "", 1)], [1, 1], False),
        ([(1, "", 255)], [(1, "", 100)], [1, 1], False),
        ([(1, "liver", 1), (2, "lung", 2)], [(1, "Lung", 1)], [1, 2, 2], False),
        ([(1, "liver", 1)], [(1, "lung", 1)], [1, 2], False),
        ([(1, "liver", 1), (2, "lung", 2)], [(2, "", 2)], [1, 2, 2], False),
        ([(1, "liver", None), (2, "lung", None)], [(1, "", 1)], [2, 3, 1], True),
    ],
)
def test_sites_match_classes_by_name_or_by_value(first, second, numbers, warns):
    sites = {"a": [MaskClass(*x) for x in first], "b": [MaskClass(*x) for x in second]}
    legend, warnings = join_classes(sites, joins=True)
    assert [legend.find(x) for classes in sites.values() for x in classes] == numbers
    assert bool(warnings) == warns


@pytest.mark.parametrize("first", [MaskClass(1, "", 1), MaskClass(1, "liver", None)])
def test_single_classes_of_different_values_are_not_joined_unasked(first):
    with pytest.raises(ValueError, match="--binary-masks"):
        join_classes({"a": [first], "b": [MaskClass(2, "", 2)]})
