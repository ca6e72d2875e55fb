"""Each annotation lies on an image or is reported, and an image without outlines teaches no background."""

import json
from pathlib import Path

import highdicom
import numpy as np
import pytest
from outline_files import (
    IGNORED,
    build,
    make_seg,
    read_areas,
    read_masks,
    refer,
    square,
    write_coco,
    write_rtstruct,
    write_series,
)
from PIL import Image
from pydicom import dcmread, uid
from scan_files import index_folder, make_texture, write_dicom, write_nifti, write_picture

import dance.data
from dance.cli import main
from dance.data import Layout
from dance.data.scans import dicom_outlines
from dance.data.sites.held_out import hold_out
from dance.gan.fitting.config import FitConfig
from dance.gan.fitting.folders import read_folders

ALL = Layout(structures="*")
HEIGHTS = [0, 2, 4, 6]
POLYGON = {"segmentation": [[2, 2, 12, 2, 12, 12, 2, 12]]}


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def mark(*sides):
    """Returns a square of each side, in slices of its own."""
    return np.uint8([np.pad(np.ones((side, side)), (2, 14 - side)) for side in sides])


def check(areas, cause="", layout=ALL):
    index = index_folder("site", layout=layout)
    assert read_areas(index) == areas
    assert bool(index.refusal) == bool(index.unplaced) == bool(cause)
    assert cause in index.refusal
    return index


def read_table(*rows, layout=ALL):
    Path("site.csv").write_text("\n".join(["path,split,masks,mask values", *rows]))
    return dance.data.index_folder("site.csv", layout=layout)


def list_names(index):
    return [mask_class.name for mask_class in index.list_mask_classes()]


def reverse(contour):
    contour.ContourData = np.reshape(contour.ContourData, (-1, 3))[::-1].ravel().tolist()
    return contour


def build_contour(*points):
    return build(ContourGeometricType="CLOSED_PLANAR", ContourData=np.ravel(points).tolist())


KEYHOLE = [(2, 2), (12, 2), (12, 12), (2, 12), (2, 2), (4, 4), (4, 8), (8, 8), (8, 4), (4, 4)]


@pytest.mark.parametrize(
    ("contours", "areas", "cause"),
    [
        ([square(2.9), square(3.1, 2, 7)], [0, 100, 25, 0], ""),
        ([square(2), square(2, 4, 10), square(2, 6, 8)], [0, 68, 0, 0], ""),
        ([square(2, 4, 10), reverse(square(2))], [0, 64, 0, 0], ""),
        ([square(2), square(2)], [0, 100, 0, 0], ""),
        ([square(2), reverse(square(2, 10, 14))], [0, 112, 0, 0], ""),
        ([square(2, *x, kind="CLOSEDPLANAR_XOR") for x in ((2, 12), (10, 14))], [0, 108, 0, 0], ""),
        ([build_contour([(x - 0.5, y - 0.5, 2) for x, y in KEYHOLE])], [0, 84, 0, 0], ""),
        ([build_contour((4, 4, 2), (8, 4, 2), (8, 8, 2), (4, 8, 2))], [0, 25, 0, 0], ""),
        ([square(2, -5, 30)], [0, 256, 0, 0], ""),
        ([square(2), square(2.7, 4, 10)], [None, 100, None, None], "between the slices"),
        ([square(2), square(5)], [None, 100, None, None], "lies on no slice"),
        ([square(2), square(8)], [None, 100, None, None], "lies on no slice"),
        ([build_contour((2, 2, 0), (9, 2, 0), (9, 2, 6))], [None] * 4, "crosses the slices"),
        ([square(2), square(4, kind="OPEN_PLANAR")], [0, 100, None, 0], "an open contour"),
        ([square(2, kind="OPEN_PLANAR")], [None] * 4, "only open contours"),
        ([square(2), square(4, 40, 50)], [0, 100, None, 0], "outside of the image"),
    ],
)
def test_the_contours_of_a_region(contours, areas, cause):
    write_rtstruct(write_series("a", HEIGHTS)[0], [("tumour", contours)])
    check(areas, cause)


def test_regions_of_one_name_are_united_and_points_are_none():
    regions = [("GTV", [square(0)]), ("GTV", [square(0, 3, 11)]), ("iso", [square(1, kind="POINT")])]
    write_rtstruct(write_series("a", [0])[0], regions)
    index = check([100])
    assert (list_names(index), "such as iso" in index.warnings[0]) == (["GTV"], True)


def test_only_the_chosen_structures_must_be_placed():
    write_rtstruct(write_series("a", HEIGHTS)[0], [("tumour", [square(2)]), ("couch", [square(30)])])
    check([0, 100, 0, 0], layout=Layout(structures="Tumour"))
    check([0, 100, 0, 0], "an outline of couch")
    assert all(0 not in mask for mask in read_masks(index_folder("site", layout=ALL)))


def test_references_decide_before_positions():
    images = write_series("a", HEIGHTS)
    write_rtstruct(images[0], [("tumour", [square(2, 2, 12, images[2]), square(0, 2, 7)])])
    check([25, 0, 100, 0])


def test_a_missing_image_leaves_its_outline_to_no_other_phase():
    images = write_series("a", [0, 0, 2])
    write_rtstruct(images[0], [("tumour", [square(0, 2, 12, images[0]), square(2, 2, 7, images[2])])])
    check([None, 25], layout=Layout(structures="*", skip_files="a0.dcm"))
    Path("site/a0.dcm").unlink()
    check([None, 25], "an image that is missing")


@pytest.mark.parametrize("has_references", [False, True])
def test_other_phases_are_no_background(has_references):
    images = write_series("a", [0, 2, 0, 2])
    write_rtstruct(images[0], [("tumour", [square(0, 2, 12, *images[2:3] * has_references)])])
    check(*([[None, None, 100, None]] if has_references else [[None] * 4, "fits several"]))
    index = read_table(*(f"site/a{n}.dcm,,{'site/plan.dcm' * (n > 1)}" for n in range(4)))
    assert (read_areas(index), index.refusal) == ([None, None, 100, 0], "")


@pytest.mark.parametrize(
    ("names_series", "has_references", "cause"),
    [(True, False, ""), (False, True, ""), (False, False, "several")],
)
def test_other_series_are_no_background(names_series, has_references, cause):
    images = write_series("a", [0, 2])
    write_series("b", [0.5, 2.5], FrameOfReferenceUID=images[0].FrameOfReferenceUID)
    contour = square(0, 2, 12, *images[:1] * has_references)
    write_rtstruct(images[0], [("tumour", [contour])], names_series=names_series)
    check([None] * 4 if cause else [100, 0, None, None], cause)


def test_a_region_in_another_frame_of_reference_has_no_position_here():
    [image] = write_series("a", [0])
    write_rtstruct(image, [("tumour", [square(0, 2, 7)]), ("tumour on MRI", [square(0)])])
    file = dcmread("site/plan.dcm")
    for region, space in zip(file.StructureSetROISequence, [image.FrameOfReferenceUID, "1.7"], strict=True):
        region.ReferencedFrameOfReferenceUID = space
    file.save_as("site/plan.dcm")
    check([25], "a frame of reference that is missing")


def test_only_a_table_places_outlines_whose_identifiers_have_changed():
    images = write_series("a", [0, 2])
    write_rtstruct(images[0], [("tumour", [square(2, 2, 12, images[1])])])
    write_series("a", [0, 2], SeriesInstanceUID="1.5")
    check([None, None], "images that are missing")
    rows = ["site/a0.dcm,,site/plan.dcm", "site/a1.dcm,,site/plan.dcm", "site/plan.dcm,unplaced"]
    assert (read_areas(read_table(*rows)), read_table(*rows).refusal) == ([0, 100], "")
    write_series("a", [0, 2], SeriesInstanceUID="1.5", FrameOfReferenceUID="1.6")
    assert "another frame of reference" in read_table(*rows).refusal


@pytest.mark.parametrize(("heights", "areas"), [(HEIGHTS, [0, 0, 100, 0]), ([0, 4, 0, 4], [None] * 4)])
def test_a_reference_without_a_frame_means_all_frames(heights, areas):
    [image] = write_series("a", [0])
    image.set_pixel_data(np.stack([image.pixel_array] * 4), "MONOCHROME2", 16)
    image.PerFrameFunctionalGroupsSequence = [
        build(PlanePositionSequence=[build(ImagePositionPatient=[0, 0, height])]) for height in heights
    ]
    image.save_as("site/a0.dcm")
    write_rtstruct(image, [("tumour", [square(4, 2, 12, image)])])
    check(areas, "fits several" * (None in areas))


@pytest.mark.parametrize(("frame", "cause"), [(2, ""), (1, "the slice 1 of film.dcm")])
def test_a_film_has_masks_only_in_its_outlined_frames(frame, cause):
    [image] = write_series("a", [0])
    Path("site/a0.dcm").unlink()
    film = write_dicom("site/film.dcm", np.stack([make_texture(n, shape=(16, 16)) for n in range(32)]), "US")
    file = make_seg([image], mark(10))
    del file.SourceImageSequence
    [groups] = file.PerFrameFunctionalGroupsSequence
    groups.DerivationImageSequence[0].SourceImageSequence = refer(film, ReferencedFrameNumber=frame + 1)
    file.save_as("site/outlines.dcm")
    check([100 if number == frame else None for number in range(0, 32, 2)], cause)


def shift(file, offset):
    for groups in file.PerFrameFunctionalGroupsSequence:
        position = groups.PlanePositionSequence[0]
        position.ImagePositionPatient = np.add(position.ImagePositionPatient, offset).tolist()
        del groups.DerivationImageSequence


def get_measures(file):
    return file.SharedFunctionalGroupsSequence[0].PixelMeasuresSequence[0]


@pytest.mark.parametrize(
    ("change", "areas", "cause"),
    [
        (lambda x: shift(x, [0, 0, 0.5]), [0, 100, 25, 0], ""),
        (lambda x: shift(x, [0, 0, 50]), [None] * 4, "lies on no slice"),
        (lambda x: shift(x, [0.5, 0, 0]), [0, None, None, 0], "another grid"),
        (lambda x: get_measures(x).update({"PixelSpacing": [2, 2]}), [0, None, None, 0], "another grid"),
        (lambda x: get_measures(x).update({"SpacingBetweenSlices": 4}), [None] * 4, "further apart"),
        (lambda x: x.update({"PixelData": x.PixelData[:-8]}), [None] * 4, "bytes for"),
        (lambda x: x.update({"MaximumFractionalValue": 255}), [None] * 4, "one half"),
        (lambda x: x.update({"TotalPixelMatrixRows": 99}), [None] * 4, "whole slide"),
        (lambda x: setattr(x.file_meta, "TransferSyntaxUID", uid.DeflatedExplicitVRLittleEndian), None, ""),
    ],
)
def test_the_frames_of_a_seg(change, areas, cause):
    file = make_seg(write_series("a", HEIGHTS), mark(0, 10, 5, 0))
    change(file)
    file.save_as("site/outlines.dcm")
    check(areas or [0, 100, 25, 0], cause)


def test_a_seg_says_nothing_of_slices_that_it_does_not_list():
    make_seg(write_series("a", HEIGHTS)[1:3], mark(10, 0)).save_as("site/outlines.dcm")
    check([None, 100, 0, None])


def test_empty_frames_may_lie_beyond_the_series():
    images = write_series("a", HEIGHTS)
    volume = highdicom.get_volume_from_series(images).with_array(mark(0, 10, 10, 0))
    make_seg(images, volume.pad([[1, 1], [0, 0], [0, 0]]), omit_empty_frames=False).save_as("site/x.dcm")
    check([0, 100, 100, 0])


def test_a_seg_in_a_folder_of_masks_belongs_to_its_series_and_not_to_its_namesake():
    Path("site/masks").mkdir(parents=True)
    make_seg(write_series("images/", HEIGHTS), mark(0, 10, 5, 0)).save_as("site/masks/1.dcm")
    check([0, 100, 25, 0])


def test_the_files_of_a_series_are_parsed_once(monkeypatch):
    images = write_series("a", HEIGHTS)
    for number in range(7):
        write_rtstruct(images[0], [("tumour", list(map(square, HEIGHTS)))], f"plan{number}")
    paths, open_dataset = [], dicom_outlines.open_dataset
    monkeypatch.setattr(dicom_outlines, "open_dataset", lambda path: paths.append(path) or open_dataset(path))
    check([100] * 4)
    assert len(paths) == 7


def test_a_structure_that_a_patient_lacks_is_no_background_unless_the_table_says_so():
    for name, structure in zip("abc", ["liver", "tumour", "GTV"], strict=True):
        write_rtstruct(write_series(name, [0])[0], [(structure, [square(0)])], f"plan_{name}")
    layout = Layout(structures="liver|tumour")
    index = index_folder("site", layout=layout)
    assert [x if x is None else set(x.flat) for x in read_masks(index)] == [{1, IGNORED}, {2, IGNORED}, None]
    assert "none shows the background" in index.refusal
    index = read_table(*(f"site/{x}0.dcm,,site/plan_{x}.dcm,0=background" for x in "abc"), layout=layout)
    assert ([set(mask.flat) for mask in read_masks(index)], index.refusal) == ([{0, 1}, {0, 2}, {0}], "")
    index = dance.data.index_folder("site", layout=Layout(structures="liver|tumour", binary_masks=True))
    assert [x if x is None else set(x.flat) for x in read_masks(index)] == [{0, 1}, {0, 1}, None]


def write_pictures(*names):
    for number, name in enumerate(names):
        write_picture(f"site/{name}", make_texture(number, shape=(16, 16)))


@pytest.mark.parametrize(
    ("annotation", "area", "cause"),
    [
        ({"segmentation": [[14, 3, 15, 3]], "area": 2}, 102, ""),
        ({"segmentation": [[14, 3]], "area": 0}, 101, ""),
        ({"segmentation": [[13, 0, 15, 0, 15, 2, 13, 2], [0, 0]]}, 105, ""),
        ({"segmentation": [[]], "bbox": [14, 3, 1, 2], "area": 2}, 102, ""),
        ({"segmentation": [], "bbox": [0, 0, 0, 0], "area": 0}, 100, ""),
        ({"segmentation": [13, 0, 15, 0, 15, 2, 13, 2], "image_id": "0"}, 104, ""),
        ({"segmentation": {"size": [16, 16], "counts": [0, 3, 253]}, "iscrowd": 1}, 103, ""),
        ({"segmentation": [], "bbox": [0, 0, 9, 9], "area": 0}, None, "only a box"),
        ({"segmentation": [[0, 0, 9, 9]], "area": 81}, None, "only a box"),
        ({"segmentation": [[0, 0], [9, 0], [9, 9]]}, None, "only a box or points"),
        ({"segmentation": [[0, 0, 9, 0, 9, 9, 0]]}, None, "no list of the x and y"),
        ({"segmentation": [[0, 0, 9, 0, 9, 1e12]]}, None, "no list of the x and y"),
        ({"segmentation": [[0.1, 0.1, 0.4, 0.1, 0.4, 0.4]]}, None, "fractions"),
        ({"segmentation": [[20, 0, 29, 0, 29, 9]]}, None, "outside of the picture"),
        *(
            ({"segmentation": {"size": size, "counts": counts}}, None, "run lengths")
            for size, counts in [([16, 16], x) for x in ([10, 5], ":5", [300], [-1, 257], "")]
            + [([8, 32], [256])]
        ),
        (POLYGON | {"image_id": 7}, 100, "the image_id 7"),
    ],
)
def test_the_objects_of_coco(annotation, area, cause):
    write_pictures("listed.png", "listed_empty.png", "unlisted.png")
    write_coco(["listed.png", "listed_empty.png"], [POLYGON, annotation])
    check([area, 0, None], cause)


@pytest.mark.parametrize(
    ("pictures", "entries", "areas", "cause"),
    [
        (["images/1.png"], ["..\\..\\media\\upload\\4\\1.png"], [100], ""),
        (["images/\xe9.png"], ["https://example.org/data/e\u0301.png"], [100], ""),
        (["a/1.png", "b/1.png"], ["C:\\b\\1.png", "/data/a/1.png"], [0, 100], ""),
        (["a/1.png", "b/1.png"], ["1.png"], [None, None], "fit several"),
        (["1.png", "2.png"], ["x/1.png", "y/1.png", "2.png"], [None, 0], "x/1.png"),
        (["a/2.png", "b/1.png"], ["a/1.png", "a/2.png"], [0, None], "a/1.png"),
        (["1.png"], ["8f3a-1.png", "1.png"], [0], "8f3a-1.png"),
        (["1.png"], ["1.png", "1.png"], [100], ""),
    ],
)
def test_the_paths_of_coco(pictures, entries, areas, cause):
    write_pictures(*pictures)
    write_coco(entries, [POLYGON])
    check(areas, cause)


@pytest.mark.parametrize(
    "path", ["site/annotations/instances_{}.json", "site/images/{}/_annotations.coco.json"]
)
def test_splits_that_number_their_pictures_alike_have_their_own_files(path):
    write_pictures("images/train/1.png", "images/val/1.png")
    write_coco(["1.png"], [POLYGON], path=path.format("train"))
    write_coco(["1.png"], [], path=path.format("val"))
    check([100, 0])


def test_a_turn_that_no_picture_tells_is_taken_for_upright_with_a_warning():
    exif = Image.Exif()
    exif[274] = 3
    write_picture("site/1.png", make_texture(0, shape=(16, 16)), exif=exif)
    write_coco(["1.png"], [POLYGON])
    index = check([100])
    assert (read_masks(index)[0][2, 2], "EXIF" in index.warnings[0]) == (1, True)


def write_organs(image_path, organ_paths, count=3):
    for n in range(1, count + 1):
        write_nifti(
            f"site/{image_path}.nii".format(n=n), make_texture(n, 900, (16, 16)).astype("i2")[..., None]
        )
        for place, path in enumerate(organ_paths):
            area = np.zeros((16, 16, 1), np.uint8)
            area[4 * place : 4 * place + 4, 4:8] = 1
            write_nifti(f"site/{path}.nii".format(n=n), area)


@pytest.mark.parametrize("organs", [["liver"], ["liver", "rib_left_10", "vertebrae_L1"], ["rib_1", "rib_2"]])
@pytest.mark.parametrize(
    ("image_path", "organ_path"),
    [("s{n}/ct", "s{n}/segmentations/"), ("images/s{n}", "masks/s{n}/"), ("images/s{n}", "masks/s{n}_")],
)
def test_all_organs_become_classes(image_path, organ_path, organs):
    write_organs(image_path, [organ_path + organ for organ in organs])
    assert list_names(check([16 * len(organs)] * 3)) == organs


def test_all_structures_keep_values_without_names():
    write_organs("images/{n}", ["masks/{n}"])
    assert check([16] * 3).mask_classes == {1: 1}


def test_an_organ_without_a_file_is_no_background():
    write_organs("s{n}/ct", ["s{n}/segmentations/liver", "s{n}/segmentations/spleen"])
    Path("site/s2/segmentations/spleen.nii").unlink()
    index = check([32, 16, 32])
    assert [set(mask.flat) for mask in read_masks(index)[:2]] == [{0, 1, 2}, {1, IGNORED}]
    assert "s2/ct.nii: not all structures" in index.warnings[0]


@pytest.mark.parametrize("values", [(20, 21, 24), (17, 53)])
@pytest.mark.parametrize("has_names", [False, True])
def test_organs_keep_their_numbers(values, has_names):
    write_organs("imagesTr/a{n}", [], 1)
    write_nifti(
        "site/labelsTr/a1.nii", np.max([value * mark(13 - 3 * n).T for n, value in enumerate(values)], 0)
    )
    if has_names:
        Path("site/dataset.json").write_text(json.dumps({"labels": {f"organ {x}": x for x in values}}))
    assert index_folder("site").mask_classes == {value: value for value in values}


@pytest.mark.parametrize("path", ["HER2{}/{}", "ER{}PR+/{}", "CD4{}_{}"])
def test_signs_tell_names_apart(path):
    for sign, side in (("+", 10), ("-", 5)):
        for number in range(2):
            write_pictures(path.format(sign, number) + ".png")
            write_picture(f"site/{path.format(sign, number)}_mask.png", mark(side)[0])
    check([100, 100, 25, 25])


@pytest.mark.parametrize(
    "path",
    ["{c}/P{n:03}", "{c}/{n:03}", "{c}/BraTS_{n:03}_{c}", "P{n:03}_{c}", "P{n:03}/{c}", "Study_{n:03}/{c}"],
)
@pytest.mark.parametrize("contrasts", [("flair", "t1", "t1ce", "t2"), ("t1", "t2")])
def test_the_contrasts_of_a_patient_stay_on_one_side(path, contrasts):
    voxels = np.stack([make_texture(z, 900, (16, 16)).astype("i2") for z in range(5)], 2)
    patients = {f"site/{path.format(c=c, n=n)}.nii": n for c in contrasts for n in range(6)}
    for file in patients:
        write_nifti(file, voxels)
    split = hold_out(index_folder("site"))
    trained, held_out = (
        {patients[str(Path(page.path).relative_to(Path.cwd()))] for page, _ in images}
        for images in (split.train, split.held_out)
    )
    assert held_out
    assert trained.isdisjoint(held_out)


@pytest.mark.parametrize(
    "paths",
    [
        ("t1/P{:03}.png", "t2/P{:03}.png"),
        ("patient{}_t1.png", "patient{}_t2.png", "logo.png"),
        ("P{:03}_t1_post.nii", "P{:03}_t2.nii"),
        ("sub-{:02}_T1w.nii", "sub-{:02}_acq-fast_T2w.nii"),
        ("case_{:03}_0000.nii", "case_{:03}_0001.nii"),
        ("A{:03}_t1.nii", "A{:03}_t2.nii", "template.nii"),
    ],
)
def test_pictures_longer_names_and_stray_files_keep_a_patient_on_one_side(paths):
    patients = {Path("site", path.format(n)).absolute(): n for path in paths for n in range(30)}
    for file in patients:
        pixels = make_texture(0, shape=(16, 16))
        write_picture(file, pixels) if file.suffix == ".png" else write_nifti(file, pixels[..., None])
    split = hold_out(index_folder("site"))
    trained, held_out = (
        {patients[Path(page.path)] for page, _ in images if any(map(str.isdigit, Path(page.path).name))}
        for images in (split.train, split.held_out)
    )
    assert held_out
    assert trained.isdisjoint(held_out)


def test_an_organ_is_not_named_like_its_patient():
    for number in (1, 2):
        write_pictures(f"images/P{number}_ct.png")
        for organ, side in (("liver", 10), ("tumour", 5)):
            write_picture(f"site/masks/P{number}_{organ}.png", mark(side)[0])
    names = [x.name for x in index_folder("site", layout=ALL).list_mask_classes()]
    assert names == ["liver", "tumour"]


def test_all_structures_keep_the_classes_of_a_file_with_a_further_word():
    for number in (1, 2):
        write_pictures(f"images/{number}.png")
        write_picture(f"site/masks/{number}_spine.png", mark(10)[0] + (number - 1) * mark(5)[0])
    assert [x.value for x in index_folder("site", layout=ALL).list_mask_classes()] == [1, 2]


@pytest.mark.parametrize(
    ("file", "pattern", "is_unplaced"),
    [
        ("masks/2.nrrd", None, True),
        ("masks/2.mha", "masks/*", True),
        ("masks/2.mha", "masks/*.png", False),
        ("images/1_tumour.seg.nrrd", None, True),
        ("images/2.geojson", None, True),
        ("images/2.json", None, True),
        ("images/1.json", None, False),  # it has been converted
        ("masks/1.nrrd", None, False),
        ("images/2.nrrd", None, False),
        ("masks/list.txt", None, False),
    ],
)
def test_a_mask_in_an_unread_format_is_unplaced_beside_readable_ones(file, pattern, is_unplaced):
    write_pictures("images/1.png", "images/2.png")
    write_picture("site/masks/1.png", mark(10)[0])
    Path("site", file).write_text(json.dumps({"shapes": [{"shape_type": "polygon"}], "imagePath": "x"}))
    index = index_folder("site", layout=Layout(mask_files=pattern), masks=True)
    assert list(index.unplaced) == [str(Path("site", file).absolute())] * is_unplaced
    assert read_areas(index) == [100, None]
    if is_unplaced:
        assert not index_folder("site", layout=Layout(skip_files=file), masks=True).refusal


def start(source, **settings):
    return read_folders(FitConfig(folders=(source,), out="run", masks=True, **settings), ["site"], None)


@pytest.mark.parametrize(
    ("write", "file"),
    [
        (lambda: write_picture("site/masks/9.png", mark(5)[0]), "masks/9.png"),
        (lambda: write_picture("site/masks/2.png", mark(5)[0, :9]), "masks/2.png"),
        (lambda: write_coco(["2.png"], [POLYGON]), "coco.json"),
    ],
)
def test_a_run_starts_only_once_its_table_or_a_flag_excludes_an_unplaced_file(write, file, capsys):
    write_pictures("images/1.png", "images/2.png")
    write_picture("site/masks/1.png", mark(10)[0])
    write()
    with pytest.raises(ValueError, match=f"{file}.*from `unplaced` to `skip`"):
        dance.gan.fit("site", masks=True, out="run")
    assert not dance.data.index_folder("site").refusal
    assert start("site", skip_files=file)
    assert main(["fit", "site", "--masks", "--dry-run", "--out", "dry"]) == 0
    assert "warning: a new run would not start" in capsys.readouterr().out
    table = Path("dry/private/site.csv")
    with pytest.raises(ValueError, match=f"{file}.*the split `skip`"):
        start(str(table))
    table.write_text(table.read_text().replace(",unplaced,", ",skip,"))
    assert read_areas(start(str(table))[0].index) == [100, None]


def test_the_table_lists_a_file_that_is_placed_in_part_and_a_skipped_image_excludes_its_objects():
    write_pictures("1.png", "2.png")
    write_coco(["1.png", "2.png", "3.png"], [POLYGON | {"image_id": number} for number in range(3)])
    assert main(["fit", "site", "--masks", "--dry-run", "--out", "dry"]) == 0
    assert 'coco.json,,,,unplaced,,,,,"an object is on 3.png' in Path("dry/private/site.csv").read_text()
    rows = ["site/1.png,,site/coco.json", "site/2.png,skip"]
    assert "on 3.png, which fits no picture, or several)" in read_table(*rows).refusal
    for path in ("site/3.png", "site/coco.json"):
        index = read_table(*rows, f"{path},skip")
        assert (read_areas(index), index.refusal) == ([100], "")


@pytest.mark.parametrize("had_masks", [False, True])
def test_a_run_that_has_begun_with_masks_is_only_warned(had_masks, capsys):
    write_pictures("1.png")
    write_coco(["1.png", "2.png"], [POLYGON, POLYGON | {"image_id": 1}])
    Path("run/private").mkdir(parents=True)
    record = {"num_files": 1, "digests": [], "settings": {"masks": had_masks}}
    Path("run/private/0000002a-1.json").write_text(json.dumps(record))
    if had_masks:
        assert start("site")
        assert "a new run would not start" in capsys.readouterr().out
    else:
        with pytest.raises(ValueError, match="lie on no image"):
            start("site")
