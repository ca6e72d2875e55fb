"""BatchNorm that sees the batches of all sites. The package knows no transport.

BatchNorm reduces a batch to a *channel pair*, two vectors with a value per channel: the moments (mean and
variance) in the forward pass, and two sums in each backward pass. A site uses its own pair plus an *offset*:
the amount by which the mean pair of all sites has lately differed from its own. Both terms of an offset are
from the same steps, so whatever moves all sites alike cancels, and an old offset stays good.

A layer has other offsets for each call, such as those on real and on generated images. The *norm summary* is
the vector of a site's recent pairs, and each round replaces it by its mean over the sites.

The sites exchange their statistics about every ten steps, which also makes the running statistics equal.
Offsets begin with the second exchange. They apply to torch's BatchNorm and its subclasses, and to modules
that call ``F.batch_norm`` on two buffers of their own. States, copies, exports and layers in eval mode are
those of a plain BatchNorm. Gradient penalties, higher derivatives, activation checkpointing, autocast and
batches of one sample work.

The sites match their calls by order, and count those without a backward pass, and those that more than a
quarter of the steps lack, by themselves. If some sites make more calls than others for 30 steps, a warning
says so, and calls are then matched by the text of their lines. A call that no other site has then uses its
own batch. If one line passes real and generated batches in alternate steps, they get separate offsets after
about 50 steps.

Per channel, an exchange has four float32 numbers for each call, six more for a gradient penalty, and two for
the running statistics. It shows the other sites the mean and variance of a site's features. On a GPU a layer
takes nine operations instead of three (``pytest tests/batch_norm/test_norm_launches.py``). On a CPU it takes
about twice the time of a plain one, and four times if its batch is tiny.

Limits:

- Offsets are too late for a BatchNorm1d just before a discriminator's linear head. A synchronous GAN takes
  exact statistics there, and a pipeline blends them with the running ones.
- ``torch.func``, forward-mode differentiation, ``fullgraph=True`` and TorchScript are refused. Use
  ``torch.autograd.grad``, leave out ``fullgraph``, and script the network after its training.
- A layer that computes its statistics by its own arithmetic is not found. SyncBatchNorm is left alone, and a
  vectorized backward pass uses the site's own sums.
- If a batch has a single value per channel, the layer uses the statistics of the last exchange, and outputs
  only its bias before the first.
- Sites that make the same calls in a different order mix up their offsets, without a warning. So may sites
  that each skip calls at random, in about a quarter of their steps.

In reading order: `function` (the passes), `offset` (one pair), `names`, `order` and `places` (which call is
which), `loss_scale`, `stub` and `transforms` (how a call arrives), `layer`, `summary` (the layout of a
round), `agreement`, `all_sites` (the interface), `finding`, `heads`, `conditions` and `migration`.
`per_sample` and `blended` are other rules, for discriminators that step by themselves.
"""

from dance.batch_norm.all_sites import AllSitesNorm, NormState
from dance.batch_norm.heads import find_layers_before_head
from dance.batch_norm.per_sample import SampleNorms
from dance.batch_norm.summary import LayoutState

__all__ = ["AllSitesNorm", "LayoutState", "NormState", "SampleNorms", "find_layers_before_head"]
