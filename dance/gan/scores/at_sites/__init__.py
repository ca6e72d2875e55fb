"""`AttachedGan.evaluate`: each site scores the generator against its own images.

1. A site draws the generator's inputs without its pixels (`images`), and sends them to the G-Node.
2. The G-Node answers with a `Summary` of the samples: features, colours and thumbnails.
   A rank that has the generator does both steps itself.
3. The site compares that with the summary of its images, which stays there.
4. The lowest rank collects the scores, and hands the `table` to all (`evaluator`).

The messages pass through the run's store (`board`), so no method needs to know of them.
"""
