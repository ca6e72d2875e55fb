from dance.gan.builtin.output.report import *
