from dance.gan.builtin.output.checkpoint import *
