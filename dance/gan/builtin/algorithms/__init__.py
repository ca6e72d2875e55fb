"""The training algorithms, a file or a package for each; `dance.gan.builtin.config.specs` lists them.

The hub is called the server in MD-GAN and FL-GAN, and its generator is the one that is evaluated.
"""
