from dance.gan.builtin.models import *
