"""The data parallel layout: every site trains a whole GAN, and local SGD averages them.

`worker` decides when to average, `averager` runs that round, and `local_training` corrects the steps between.
"""
