"""The choice of codecs for an AC-GAN, made at the hub from measured links."""
