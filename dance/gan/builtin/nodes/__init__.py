"""Building blocks of all algorithms: G-Nodes and D-Nodes, their images, optimizers and messages."""
