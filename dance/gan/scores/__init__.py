"""The scores of generated images, for `gan.evaluate`, `dance fit`, `dance evaluate` and `dance train`.

**Begin with `scorer`.** It summarizes the features of each set of images, and compares two such sets.

    features, classifier   its features: those of DINOv2, or of a small classifier for each data set
    distances, copies      KID, FID, coverage, recall and others, and the test for training images
    at_sites               the messages by which each site scores a run of `gan.attach` on its own images
    usefulness             the accuracy of a classifier that learns from samples, and a test of membership
"""
