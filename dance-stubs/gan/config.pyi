from dance.gan.builtin.config import *
