"""The generator as the script of a site sees it, although it runs at the G-Node.

`remote_generator` turns its calls and its optimizer's steps into requests. The script's backward pass leaves
the gradients at the samples in `remote_gradients`, and `updates` queues them. `stand_ins` replaces the
generator's weights at the site, except at rank 0, whose generator is `hosted`.
"""
