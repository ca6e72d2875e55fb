"""DICOM and NIfTI files, through pydicom and nibabel.

A *scan* is such a file, and a *slice* is one of its images. Radiologists call a value range a window.

    slices         what both formats give
    dicom, nifti   the two readers; `formats` chooses one, and imports its library
    grids          moves a mask to the grid of its image
    survey         checks the scans of a site, and finds their windows
    spill          keeps converted slices on the disk, so that a volume is decoded once

`dicom_outlines` parses and draws SEG and RTSTRUCT, and `dicom_structures` places them on slices.
"""
