"""Building blocks of all algorithms: G-Nodes and D-Nodes, their images, optimizers and messages.

node, painting                         the training steps, also of the painter
optimizers, state                      optimizers over flat vectors, and a node's state
node_data, given_data, folder_info     a node's images, and their description for the others
batches, augment                       its minibatches, and their augmentation
labels, label_history                  the labels of samples, and those that a resumed run knows
network                                the messages between nodes
"""
