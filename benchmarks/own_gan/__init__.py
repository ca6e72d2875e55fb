"""The DCGAN of PyTorch's tutorial at four sites: `dance.gan.attach` beside its rivals."""
