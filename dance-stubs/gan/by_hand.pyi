from dance.gan.builtin.by_hand import *
