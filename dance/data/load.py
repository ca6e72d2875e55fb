"""`load`, which imports the readers of all formats when it is first called.

The package cannot offer `load` lazily, because this module has the same name.
"""

from __future__ import annotations

from pathlib import Path

from dance.data.common.images import ImageData
from dance.data.common.picture import Fit
from dance.errors import needed_by


@needed_by("dance.data.load")
def load(name_or_path: str | Path, fit: Fit | None = None) -> ImageData:
    """Reads a dataset into memory as float32, as ``dance train --data`` does. Formats are told by content.

    A folder may have every format of Pillow, but no DICOM. Each page of a TIFF is an image, an animation
    gives its first frame, and a fourth channel is taken for transparency. Subfolders are classes, numbered as
    by torchvision. ``train`` with ``test`` or ``val`` are splits, and so are ``trainA`` and ``testA``, whose
    class is A. Masks, thumbnails, copies of the dataset and hidden folders are skipped and counted.

    Labels may also come from a .csv, .tsv, .txt, .json or .jsonl file beside or above the images, such as
    StyleGAN's dataset.json. Name its column ``label``, ``class`` or ``category``, or use one-hot columns.
    Such a column overrides subfolders that are numbered or appear in the table. Images without a label are
    skipped. Fractional labels, several labels per image, workbooks and Parquet files are ignored, and a
    column ``split`` holds no image back from training. Save names as UTF-8, or their code page is guessed.

    Arrays may be in an .npz (``images``, ``labels``, ``test_images`` and ``test_labels``, or the names of
    Keras and MedMNIST), an .npy, a folder of up to 20 files such as X_train.npy, or as a dict or a tuple in a
    .pt, .safetensors, .pkl or .pkl.gz; reading a pickle runs no code. MNIST's IDX files and the folders and
    archives of CIFAR work too. Images are NHW, NHWC, NCHW or flattened squares, and labels are integers,
    strings or one-hot rows.

    A table of pixels (.csv, .tsv or .txt) has one square grey image of at least 8 x 8 pixels in each row,
    with any usual delimiter, decimal mark and encoding. Its labels are in a column ``label``, ``class`` or
    ``target``, in one-hot columns, or in the one column beside the pixels. Ids, titles and comments are
    skipped, and so is an unnamed column whose 20 or more values all differ. To leave no doubt, name the
    columns ``label``, ``index`` or ``split``, and ``pixel0``, ``pixel1`` and so on.

    Images of more than 8 bits keep their precision. Black and white are inferred from the whole dataset
    unless ``fit`` gives them, and other values are clipped.

    Args:
        name_or_path: A name from ``dance data list``, an image folder or an array file.
        fit: Size, channels and range to convert to.

    Returns:
        The images and labels.

    Raises:
        DanceError: Files are missing or corrupt.
        ValueError: The name is unknown.

    Example:
        >>> dance.data.load("digits").shape
        (1, 8, 8)
    """
    from dance.data.sets.in_memory import load_as_before

    return load_as_before(str(name_or_path), fit or Fit(), None)
