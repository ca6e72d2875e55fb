"""The images of a run's nodes.

node_data, given_data, folder_info   a node's images, and their description for the others
description                          what a checkpoint records of them
batches, augment                     minibatches, and their augmentation
labels, label_history                the labels of samples, and those that a resumed run knows
"""
