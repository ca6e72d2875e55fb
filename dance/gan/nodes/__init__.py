"""What all algorithms are made of: G-Nodes and D-Nodes, their images and optimizers, and their messages."""
