"""The scores of generated images, for `gan.evaluate`, `dance fit`, `dance evaluate` and `dance train`.

A network turns images into features, and a distance compares two sets of those.

    features, classifier   the networks: DINOv2, and a small classifier for each data set
    distances              KID, FID, coverage, recall, the inception score, and a distance of colours
    copies                 the test for training images among the samples

These combine them, for images in different places:

    at_sites               real images at their sites, during a run of `gan.attach`
    judge                  all images on one machine, by DINOv2
    evaluator, usefulness  the same by the classifier, quickly enough for every few rounds of `dance train`
    migration              an `Evaluator` of earlier releases
"""
