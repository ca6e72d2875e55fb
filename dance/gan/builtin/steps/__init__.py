"""The training steps of a generator and of a discriminator. They know of no other node.

node, painting   the steps, also of the painter
optimizers       optimizers over flat vectors
packets          the tensors that steps give and take, as packets
"""
