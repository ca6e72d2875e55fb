from dance.gan.builtin.compare import *
