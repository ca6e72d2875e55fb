from dance.gan.builtin.output import *
