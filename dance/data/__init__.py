"""Image datasets: known by name, or read from folders, array files and torch Datasets.

    surveys          the one entrance to folders: it has `guesses` turn a folder into the rows of a table
    sites, scans     `index_folder`: the images that such rows name, for `dance fit`; DICOM and NIfTI
    load, sets       `load` and `fetch`: whole data sets in memory
    common           what all of these share

Terms:

- To *fit* an image is to convert it to the size, channels and value range that a `Fit` gives.
- A *value range* is the pair of values that stand for black and white.
- A *page* is one image of a file. A TIFF may have several; any other file has one, even an animation.
- The *origin* of images is the file, array or dataset that error messages name.
"""

from typing import TYPE_CHECKING

from dance.base.lazy import offer_lazily
from dance.data.common.images import ImageData
from dance.data.common.picture import Fit
from dance.data.load import load
from dance.data.sites.folder_dataset import FolderDataset
from dance.data.sites.folder_index import FolderIndex
from dance.data.sites.layout import Layout
from dance.data.surveys import index_folder

# `dance fit` reads only folders.
if TYPE_CHECKING:
    from dance.data.sets.dataset import from_dataset
    from dance.data.sets.sources import fetch
else:
    __getattr__, __dir__ = offer_lazily(
        __name__, {"sets.dataset": ["from_dataset"], "sets.sources": ["fetch"]}
    )

__all__ = [
    "Fit",
    "FolderDataset",
    "FolderIndex",
    "ImageData",
    "Layout",
    "fetch",
    "from_dataset",
    "index_folder",
    "load",
]
