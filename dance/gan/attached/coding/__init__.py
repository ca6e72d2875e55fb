"""The tensors of GAN messages as bytes. Unlike `dance.codecs`, this layer knows their shapes.

A `tensor_codec.TensorCodec` is one file: `columns` wraps the packets of `dance.codecs`, `cosine` codes
images, `extremes` keeps their backgrounds, and `deflate` shortens masks. A header's "form" names its codec.

An `encoder.Encoder` serves one link, and asks `choosers` about each image. Images are *matched* if their site
rounds its real ones alike (`matching`). Those take the bits of the link's budget; all others take at most
the bytes of the packet codec that `base.codecs` allows.

    images, rates, tally     which tensors are images, the steps that meet a budget, and the real cost
    headers, torch_columns   what a receiver learns beside the bytes, and `columns` in torch's operations
"""
