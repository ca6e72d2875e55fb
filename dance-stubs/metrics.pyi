from dance.gan.builtin.metrics import *
