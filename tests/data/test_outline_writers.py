"""Random masks come back pixel for pixel from the files that rt-utils, highdicom and pycocotools write.

Each image shows the levels of its mask, so the two must be equal however they are turned and sorted.
"""

import numpy as np
import pytest
from contourpy import contour_generator
from outline_files import build, make_seg, read_masks, write_coco, write_rtstruct, write_series
from PIL import Image, ImageOps
from pycocotools import mask as coco_mask
from pydicom import uid
from scan_files import index_folder, read_images, write_picture
from scipy.spatial.transform import Rotation

from dance.data import Layout

ALL = Layout(structures="*")
NAMES = ("a", "b")


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw_area(rng, shape):
    """Nested rings, noise with holes and single pixels, or thin lines. All may touch the border."""
    rows, columns = np.indices(shape) - rng.integers(min(shape), size=(2, 1, 1))
    distances = np.rint(np.linalg.norm([rows, columns], rng.choice([1, 2, np.inf]), axis=0))
    return [
        distances // rng.integers(1, 4) % 2 == 0,
        rng.random(shape) < rng.uniform(0.05, 0.9),
        (rows == columns) | (rows == 3) | (columns == -2),
    ][rng.integers(3)]


def draw_areas(rng, count):
    """Returns overlapping structures (slices, rows, columns, 2), and levels with the smaller one on top."""
    shape = tuple(rng.integers(15, 30, 2))
    areas = np.moveaxis([[draw_area(rng, shape) for _ in NAMES] for _ in range(count)], 1, 3)
    areas[1:] &= rng.random((count - 1, 1, 1, 2)) < 0.7
    first, second = np.moveaxis(areas, 3, 0)
    is_second_smaller = second.sum((1, 2), keepdims=True) <= first.sum((1, 2), keepdims=True)
    return areas, np.where(second & (is_second_smaller | ~first), 2, first)


def write_random_series(rng, levels):
    """Also returns the order of the slices along their normal. No pixel is so oblong that it is stretched."""
    order = rng.permutation(len(levels))
    turn = (
        Rotation.random(random_state=rng) if rng.integers(2) else Rotation.create_group("O")[rng.integers(24)]
    )
    width = round(rng.uniform(0.2, 2), 3)
    step = float(rng.choice([0.1, 1.25, 5]))
    images = write_series(
        "s",
        step * order,
        levels,
        cosines=turn.as_matrix()[:2].ravel().round(7).tolist(),
        spacing=(round(width * rng.choice([1, 1.04]), 4), width),
        origin=rng.uniform(-500, 500, 3),
        SliceThickness=step,
    )
    return images, np.argsort(order)


def assert_masks_are_the_levels(index):
    assert not index.unplaced
    assert np.array_equal(read_masks(index), np.rint(20 * read_images(index)[:, 0] - 10))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", range(12))
def test_the_contours_of_rt_utils(seed):
    # pip gives it the OpenCV that needs a display's libraries.
    rt_utils = pytest.importorskip("rt_utils", exc_type=ImportError)
    rng = np.random.default_rng(seed)
    areas, levels = draw_areas(rng, 3)
    _, rows = write_random_series(rng, levels)
    file = rt_utils.RTStructBuilder.create_new("site")
    for name, area in zip(NAMES, areas[rows].transpose(3, 1, 2, 0), strict=True):
        file.add_roi(area, name=name, approximate_contours=bool(seed % 2))
    for region in file.ds.ROIContourSequence if seed % 3 == 0 else ():
        for contour in region.ContourSequence:
            del contour.ContourImageSequence
    file.save("site/plan.dcm")
    assert_masks_are_the_levels(index_folder("site", layout=ALL))


@pytest.mark.parametrize("seed", range(4))
def test_contours_between_the_pixels_as_marching_squares_draws_them(seed):
    """3D Slicer and plastimatch trace masks in this way."""
    area = draw_area(np.random.default_rng(seed), (17, 21))
    [image] = write_series("s", [0], [area])
    lines = contour_generator(z=np.pad(area, 1).astype(float)).lines(0.5)
    points = [np.c_[line - 1, np.zeros(len(line))].ravel().tolist() for line in lines]
    write_rtstruct(
        image, [("a", [build(ContourGeometricType="CLOSED_PLANAR", ContourData=x) for x in points])]
    )
    assert_masks_are_the_levels(index_folder("site", layout=ALL))


@pytest.mark.parametrize("kind", ["BINARY", "FRACTIONAL", "LABELMAP"])
@pytest.mark.parametrize("seed", range(6))
def test_the_frames_of_highdicom(seed, kind):
    rng = np.random.default_rng(seed)
    areas, levels = draw_areas(rng, 4)
    images, _ = write_random_series(rng, levels)
    syntax = uid.RLELossless if kind != "BINARY" and seed % 2 else uid.ExplicitVRLittleEndian
    pixels = levels.astype(np.uint8) if kind == "LABELMAP" else areas
    file = make_seg(images, pixels, NAMES, kind, omit_empty_frames=seed < 3, transfer_syntax_uid=syntax)
    for frame in file.PerFrameFunctionalGroupsSequence if seed % 3 == 0 else ():
        del frame.DerivationImageSequence
    file.save_as("site/outlines.dcm")
    assert_masks_are_the_levels(index_folder("site", layout=ALL))


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("seed", range(8))
def test_the_run_lengths_of_pycocotools(seed, is_packed):
    [areas], [levels] = draw_areas(np.random.default_rng(seed), 1)
    areas, levels = (x.repeat(1 + seed, 0) for x in (areas, levels))  # for runs of several characters
    annotations = []
    for number, runs in enumerate(coco_mask.encode(np.asfortranarray(areas, np.uint8))):
        changes = np.flatnonzero(np.diff(np.r_[0, areas[..., number].T.ravel(), 2]))
        counts = runs["counts"].decode() if is_packed else np.diff(changes, prepend=0).tolist()
        annotations.append({"category_id": number, "segmentation": runs | {"counts": counts}})
    write_picture("site/1.png", np.uint8(100 * levels))
    write_coco(["1.png"], annotations, NAMES, levels.shape)
    assert np.array_equal(read_masks(index_folder("site", layout=ALL)), [levels])


@pytest.mark.filterwarnings("ignore:__array__")
@pytest.mark.parametrize("seed", range(4))
def test_polygons_are_drawn_as_pycocotools_does(seed):
    rng = np.random.default_rng(seed)
    polygons = [rng.uniform(-3, 25, 2 * rng.integers(3, 9)).round(2).tolist() for _ in range(3)]
    write_picture("site/1.png", np.zeros((19, 23), np.uint8))
    write_coco(["1.png"], [{"segmentation": polygons[:2]}, {"segmentation": polygons[2]}], shape=(19, 23))
    expected = coco_mask.decode(coco_mask.frPyObjects(polygons, 19, 23)).max(2)
    assert np.array_equal(read_masks(index_folder("site", layout=ALL)), [expected])


@pytest.mark.parametrize("is_upright", [False, True])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_one_sideways_picture_tells_how_all_were_outlined(orientation, is_upright):
    _, [levels] = draw_areas(np.random.default_rng(0), 1)
    shapes, annotations, expected = [], [], []
    for number, turn in enumerate([6, orientation]):
        exif = Image.Exif()
        exif[274] = turn
        write_picture(f"site/{number}.png", np.uint8(levels > 0), exif=exif)
        with Image.open(f"site/{number}.png") as picture:
            expected.append(np.asarray(ImageOps.exif_transpose(picture)))
        area = expected[-1] if is_upright else np.uint8(levels > 0)
        runs = coco_mask.encode(np.asfortranarray(area))
        write_picture(f"site/{number}.png", np.uint8(100 * levels), exif=exif)
        shapes.append(area.shape)
        annotations.append({"image_id": number, "segmentation": runs | {"counts": runs["counts"].decode()}})
    write_coco(["0.png", "1.png"], annotations, shape=shapes)
    index = index_folder("site", layout=ALL)
    assert all(map(np.array_equal, read_masks(index), expected))
    assert not index.warnings
