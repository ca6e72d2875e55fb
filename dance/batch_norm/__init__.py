"""BatchNorm that sees the batches of all sites. The package knows no transport (docs/batch_norm.md).

BatchNorm reduces a batch to a *channel pair*, two vectors with a value per channel: the moments (mean and
variance) in the forward pass, and two sums in each backward pass. A site uses its own pair plus an *offset*:
the amount by which the mean pair of all sites has lately differed from its own. Both terms of an offset are
from the same steps, so whatever moves all sites alike cancels, and an old offset stays good.

A layer has other offsets for each call, such as those on real and on generated images. The *norm summary* is
the vector of a site's recent pairs, and each round replaces it by its mean over the sites.

In reading order: `function` (the passes), `offset` (one pair), `names`, `order` and `places` (which call is
which), `loss_scale`, `stub` and `transforms` (how a call arrives), `layer`, `summary` (the layout of a
round), `agreement`, `all_sites` (the interface), `finding`, `heads`, `conditions` and `migration`.
`per_sample` is another rule, for discriminators that step by themselves.
"""

from dance.batch_norm.all_sites import AllSitesNorm, NormState
from dance.batch_norm.heads import find_layers_before_head
from dance.batch_norm.per_sample import SampleNorms
from dance.batch_norm.summary import LayoutState

__all__ = ["AllSitesNorm", "LayoutState", "NormState", "SampleNorms", "find_layers_before_head"]
