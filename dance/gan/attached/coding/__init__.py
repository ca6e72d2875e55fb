"""The tensors of GAN messages as bytes. Unlike `dance.codecs`, this layer knows their shapes.

A header names the form of its tensor: `columns` wraps the packets of `dance.codecs`, `cosine` codes images,
and `forms` shortens masks and backgrounds, and decodes them all.

An `encoder.Encoder` serves one link, and fits images into a policy's `ImageBudget` with `image_coders`.
Images are *matched* if their site rounds its real ones alike (`matching`).

    images, tally            which tensors are images, and their real cost
    headers, torch_columns   what a receiver learns beside the bytes, and `columns` in torch's operations
"""
