"""The data parallel layout, in which every site trains a whole GAN.

Under local SGD, FL-GAN and Gossip GAN the sites step alone, and meet in a round every few steps:

    worker                  the epochs of a rank, and when it enters a round
    rounds, messages        one round and its repair after a lost rank, and what the ranks say in it
    mixer, mean, gossip     how they combine their trained weights
    unstepped               the tensors that change without an optimizer
    local_training          what corrects the steps between two rounds, and whether the sites have labels

Under `synchronous` they average their gradients instead. It checks the script with `comparisons` and
`unseen_steps`.
"""
