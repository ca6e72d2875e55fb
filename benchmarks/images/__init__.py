"""The codec of images: its speed beside JPEG and zfp, and AC-GAN with it on shaped links."""
