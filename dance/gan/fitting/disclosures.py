"""The kinds of data that leave a site. Its page lists them before a run, and its record counts them."""

from __future__ import annotations

from collections.abc import Mapping

from dance.data.sites.folder_index import FolderIndex
from dance.gan.fitting.config import FitConfig

# "What others see" in docs/privacy.md names the same kinds.
KINDS: Mapping[str, str] = {
    "description": "The site's name, the names of its classes, whether its images have colours, their range "
    "and unit, whether it holds any out, whether a table or flags describe them, and digests of its "
    "pretrained networks. If it shares scores, also the number of images that give them.",
    "feedback": "The gradient at each sample, with the noise and the class for the next samples. It is "
    "computed from real images, so a hub that has an image can tell whether this site trains on it. It shows "
    "how far apart the images are on average, and with --masks the areas and contrasts of their objects.",
    "gossip": "Changes of the discriminator's weights. With --labels also those of the teacher, a linear "
    "classifier of the real images. A hub that has invited the sites can read them too.",
    "state": "The discriminator and the teacher, or their digests, when a site starts or returns.",
    "status": "The site's traffic, and receipts without content.",
    "inputs": "Noise and classes for the samples that the site scores. If it shares scores, these classes "
    "show how many held-out images each class has.",
    "scores": "KID, coverage, colour and the share of copies, with their errors.",
    "copies": "The share of copies in each class.",
    "lessons": "For each class, the scores of two small networks, and the number of its held-out images.",
    "areas": "The names and the values of the classes in the site's masks, which other sites learn too. If "
    "it shares scores, also the mean area of each class in its real masks.",
    "masks": "Masks that the site's segmenter draws on generated images. The segmenter stays here.",
    "consent": "That other sites may get this site's style, its masks of samples and its scores by class.",
}


def list_kinds(config: FitConfig, index: FolderIndex) -> list[str]:
    """Returns what may leave a site under these flags."""
    shares_scores = config.evaluate and config.share_scores
    has_masks = config.masks and bool(index.masks)
    conditions = {
        "inputs": config.evaluate,
        "scores": shares_scores,
        "copies": shares_scores and bool(index.class_names),
        "lessons": shares_scores and (has_masks or bool(index.class_names)),
        "areas": has_masks,
        "masks": has_masks,
        "consent": config.share_generator,
    }
    return [kind for kind in KINDS if conditions.get(kind, True)]
