"""Writes small DICOM and NIfTI files, and reads a folder as the training does."""

import tempfile
from pathlib import Path

import nibabel
import numpy as np
from PIL import Image
from pydicom import uid
from pydicom.dataset import Dataset

import dance.data
from dance.data import Fit, FolderDataset, Layout
from dance.data.sites.held_out import hold_out
from dance.data.sites.site_table import complete_rows, format_site_table
from dance.data.surveys import Survey

_CLASSES = {"CT": uid.CTImageStorage, "MR": uid.MRImageStorage}


def write_dicom(path, pixels, modality="CT", patient="P1", photometric="MONOCHROME2", **tags):
    dataset = Dataset()
    dataset.SOPClassUID = _CLASSES.get(modality, uid.ComputedRadiographyImageStorage)
    dataset.Modality = modality
    dataset.PatientID = patient
    dataset.SeriesInstanceUID = uid.generate_uid(entropy_srcs=[patient])
    dataset.set_pixel_data(pixels, photometric, 8 * pixels.itemsize)
    if modality == "CT":
        dataset.RescaleIntercept = 0
    for name, value in tags.items():
        setattr(dataset, name, value)
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    dataset.save_as(path, enforce_file_format=True)
    return dataset


def write_nifti(path, voxels, affine=None):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(voxels, np.diag([2.0, 2, 2, 1]) if affine is None else affine), path)


def write_picture(path, pixels, **options):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels).save(path, **options)


def make_texture(seed, white=255, shape=(32, 32)):
    coarse = np.random.default_rng(seed).random((6, 6), np.float32)
    values = np.asarray(Image.fromarray(coarse).resize(shape[::-1], Image.Resampling.BICUBIC))
    values = (values - values.min()) / np.ptp(values)
    return np.rint(values * white).astype(np.uint8 if white <= 255 else np.uint16)


def index_folder(path, *, labels=False, value_range=None, layout=None, masks=False):
    """As that of `dance.data`. It also asserts that the folder's unedited table gives the same."""
    layout = layout or Layout()
    survey = Survey(path, value_range, layout, wants_masks=masks)
    index = survey.make_index(labels)
    with tempfile.TemporaryDirectory() as folder:
        table = Path(folder, "site.csv")
        table.write_bytes(format_site_table(complete_rows(survey.table.rows, index)))
        options = Layout(structures=layout.structures if index.outlines else None)
        again = dance.data.index_folder(table, labels=labels, value_range=value_range, layout=options)
    assert _describe(again) == _describe(index)
    assert (again.unplaced.keys(), again.unoutlined) == (index.unplaced.keys(), index.unoutlined)
    return index


def _describe(index):
    split = hold_out(index)
    images = (index.train, index.test, split.train, set(split.held_out))
    masks = (index.masks, index.outlines, index.mask_classes, index.list_mask_classes(), index.ignored_codes)
    return images, masks, index.channels, index.value_range, index.unit


def read_images(index, size=None, pad=False):
    """Returns the training images, (n, channels, height, width), from 0 for black to 1 for white."""
    fit = Fit(size=size, channels=index.channels, value_range=index.value_range, pad=pad)
    dataset = FolderDataset(index.train, fit)
    return np.stack([(dataset[row][0].numpy() + 1) / 2 for row in range(len(dataset))])
