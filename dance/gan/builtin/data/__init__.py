"""The images of a run's nodes. `dance.data` reads them.

node_data, reading      the parts of all nodes, and the files or Datasets from which they come
folders                 how the nodes' own images are made to fit each other
batches, augment        minibatches, and their augmentation
labels, label_history   the labels of samples, and those that a resumed run knows
"""
