"""The adversarial algorithms, a file or a package for each; `dance.gan.builtin.config.specs` lists them.

The hub is called the server in MD-GAN and FL-GAN, and its generator is the one that is evaluated.

    base, standalone                 the base class, and the reference for all other algorithms
    acgan, mdgan, flgan, gossipgan   AC-GAN, MD-GAN, FL-GAN and Gossip GAN
    network                          the messages between their nodes
"""
