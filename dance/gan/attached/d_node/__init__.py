"""The D-Node: a site with data and a discriminator, whose generator runs at the G-Node.

`remote_generator` turns the script's generator into a stub, whose calls `node` sends. The script's backward
pass leaves the gradients at those samples in `remote_gradients`. ``g_optimizer.step()`` queues them and the
step, and the next call takes them along. `stand_ins` replaces the generator's weights at the site.
"""
