"""Writes series, SEG, RTSTRUCT and COCO files into the folder `site`, and reads their masks."""

import json
from pathlib import Path

import highdicom
import numpy as np
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.sr.codedict import codes
from scan_files import write_dicom

from dance.data import Fit
from dance.data.sites.folder_dataset import MaskReader

AXIAL = (1, 0, 0, 0, 1, 0)
IGNORED = 255
_BLANK_TAGS = ("PatientName", "PatientBirthDate", "PatientSex", "AccessionNumber", "StudyID", "StudyTime")


def build(**tags):
    dataset = Dataset()
    dataset.update(tags)
    return dataset


def write_series(name, heights, levels=None, *, cosines=AXIAL, spacing=(1, 1), origin=(0, 0, 0), **tags):
    """Writes NAME0.dcm and so on. Each slice shows its ``levels`` in steps of 100 Hounsfield units."""
    tags = {
        "SeriesInstanceUID": uid.generate_uid(entropy_srcs=[name]),
        "FrameOfReferenceUID": uid.generate_uid(entropy_srcs=[name, "space"]),
        "StudyInstanceUID": "1.2",
        "StudyDate": "20200101",
        "SliceThickness": 2,
        **dict.fromkeys(_BLANK_TAGS, ""),
        **tags,
    }
    images = []
    for number, height in enumerate(heights):
        plane = np.zeros((16, 16), np.int16) if levels is None else levels[number].astype(np.int16)
        position = np.add(origin, height * np.cross(cosines[:3], cosines[3:]))
        images.append(
            write_dicom(
                f"site/{name}{number}.dcm",
                100 * plane + np.random.default_rng(number).integers(40, size=plane.shape, dtype=np.int16),
                ImageOrientationPatient=list(cosines),
                ImagePositionPatient=position.round(4).tolist(),
                PixelSpacing=list(spacing),
                **tags,
            )
        )
    return images


def refer(*images, **tags):
    return [build(ReferencedSOPInstanceUID=image.SOPInstanceUID, **tags) for image in images]


def square(height, low=2, high=12, *images, kind="CLOSED_PLANAR"):
    """Encloses the pixels from ``low`` to ``high``, without the last."""
    corners = [(low, low), (high, low), (high, high), (low, high)]
    points = [value for x, y in corners for value in (x - 0.5, y - 0.5, height)]
    return build(ContourGeometricType=kind, ContourData=points, ContourImageSequence=refer(*images))


def write_rtstruct(image, regions, name="plan", *, names_series=True):
    """``regions`` has pairs of a name and its contours."""
    series = [build(SeriesInstanceUID=image.SeriesInstanceUID)] * names_series
    studies = [build(RTReferencedSeriesSequence=series)]
    build(
        SOPClassUID=uid.RTStructureSetStorage,
        SOPInstanceUID=uid.generate_uid(),
        Modality="RTSTRUCT",
        ReferencedFrameOfReferenceSequence=[
            build(FrameOfReferenceUID=image.FrameOfReferenceUID, RTReferencedStudySequence=studies)
        ],
        StructureSetROISequence=[build(ROINumber=n, ROIName=x) for n, (x, _) in enumerate(regions, 1)],
        ROIContourSequence=[
            build(ReferencedROINumber=n, ContourSequence=x) for n, (_, x) in enumerate(regions, 1)
        ],
    ).save_as(f"site/{name}.dcm", implicit_vr=True, little_endian=True, enforce_file_format=True)


def make_seg(images, areas, names=("tumour",), kind="BINARY", **options):
    segments = [
        highdicom.seg.SegmentDescription(number, name, codes.SCT.Tissue, codes.SCT.Tissue, "MANUAL")
        for number, name in enumerate(names, 1)
    ]
    identifiers = (highdicom.UID(), 2, highdicom.UID(), 1, "maker", "model", "1", "1")
    return highdicom.seg.Segmentation(images, areas, kind, segments, *identifiers, **options)


def write_coco(files, annotations, names=("cell",), shape=(16, 16), path="site/coco.json"):
    """An annotation is on the first picture, and of the first category, unless it says otherwise."""
    shapes = shape if isinstance(shape, list) else [shape] * len(files)
    content = {
        "images": [
            {"id": number, "file_name": name, "height": height, "width": width}
            for number, (name, (height, width)) in enumerate(zip(files, shapes, strict=True))
        ],
        "annotations": [{"image_id": 0, "category_id": 0} | annotation for annotation in annotations],
        "categories": [{"id": number, "name": name} for number, name in enumerate(names)],
    }
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(json.dumps(content))


def read_masks(index):
    """Returns None for an image without a mask."""
    pages = [page for page, _ in (*index.train, *index.test)]
    return list(map(MaskReader(pages, index, Fit(), IGNORED).read, pages))


def read_areas(index):
    return [None if x is None else int(((x > 0) & (x != IGNORED)).sum()) for x in read_masks(index)]
