"""The training algorithms, a file or a package for each; `dance.gan.config.specs` lists them."""
