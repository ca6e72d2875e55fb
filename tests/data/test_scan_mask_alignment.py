"""A scan's mask lies on its object, although the two files' tags differ in harmless ways."""

import nibabel
import numpy as np
import pytest
from pydicom import uid
from pydicom.dataset import Dataset, FileMetaDataset

from dance.data import Fit, FolderDataset, index_folder
from dance.data.sites.folder_dataset import MaskReader

ORIGIN = (-80.3, -91.1, 20.0)


def make_pair(shape):
    mask = np.zeros(shape, np.uint16)
    mask[4:14, 5:15] = 1
    return np.random.default_rng(0).integers(100, 400, shape, np.uint16) + 2000 * mask, mask


def make_affine(thickness=3, origin=(0, 0, 0), tilt=0.0):
    turn = np.array([[np.cos(tilt), -np.sin(tilt), 0], [np.sin(tilt), np.cos(tilt), 0], [0, 0, 1]])
    return nibabel.affines.from_matvec(turn @ np.diag([0.8, 0.8, thickness]), origin)


def save_dicom(path, pixels, **tags):
    dataset = Dataset()
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    dataset.SOPClassUID = uid.ComputedRadiographyImageStorage
    dataset.set_pixel_data(pixels, "MONOCHROME2", 16)
    for name, value in tags.items():
        if name.startswith("PixelPadding"):
            dataset.add_new(name, "SS", value)
        else:
            setattr(dataset, name, value)
    dataset.save_as(path, enforce_file_format=True)


def assert_masks_cover_objects(folder):
    index = index_folder(folder)
    assert index.masks
    fit = Fit(size=32, channels=1, value_range=index.value_range)
    pages = [image.page for image in index.train]
    masks = MaskReader(pages, index, fit)
    for page, (image, *_) in zip(pages, FolderDataset(index.train, fit), strict=True):
        is_object = image[0].numpy() > 0.3
        assert is_object.sum() == 100
        assert np.array_equal(masks.read(page) > 0, is_object)


@pytest.fixture
def folder(tmp_path):
    for name in ("images", "masks"):
        (tmp_path / name).mkdir()
    return tmp_path


@pytest.mark.parametrize(
    ("shape", "image_affine", "mask_affine"),
    [
        ((32, 32), make_affine(3, ORIGIN), make_affine(1, ORIGIN)),
        ((32, 32, 1), make_affine(1, ORIGIN), make_affine(3, ORIGIN)),
        ((32, 32, 4), make_affine(), make_affine(3, ORIGIN)),
        ((32, 32, 4), make_affine(3, ORIGIN, tilt=0.07), make_affine()),
    ],
    ids=["plane", "one slice", "image without origin", "mask with spacing only"],
)
def test_nifti(folder, shape, image_affine, mask_affine):
    image, mask = make_pair(shape)
    nibabel.save(nibabel.Nifti1Image(image, image_affine), folder / "images/a.nii")
    nibabel.save(nibabel.Nifti1Image(mask, mask_affine), folder / "masks/a.nii")
    assert_masks_cover_objects(folder)


@pytest.mark.parametrize("mask_tags", [{}, {"PatientOrientation": ["R", "H"]}, {"PixelSpacing": [1, 1.01]}])
@pytest.mark.parametrize(
    "tags",
    [
        {"Modality": "DX"},
        {"Modality": "MG"},
        {"Modality": "DX", "BodyPartExamined": "HAND"},
        {"Modality": "DX", "PixelPaddingValue": -2000, "PixelPaddingRangeLimit": 0},
    ],
)
def test_radiograph(folder, tags, mask_tags):
    image, mask = make_pair((32, 32))
    save_dicom(folder / "images/a.dcm", image, PatientOrientation=["R", "H"], **tags)
    save_dicom(folder / "masks/a.dcm", mask, Modality="OT", **mask_tags)
    assert_masks_cover_objects(folder)
