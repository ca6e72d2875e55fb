"""The adversarial algorithms, a file or a package for each; `dance.gan.builtin.config.specs` lists them.

The hub is called the server in MD-GAN and FL-GAN, and its generator is the one that is evaluated.

    base, whole_gans                 the base class, and the loop of workers that train whole GANs
    acgan, mdgan, flgan, gossipgan   AC-GAN, MD-GAN, FL-GAN and Gossip GAN
    network                          the messages between their nodes
"""
