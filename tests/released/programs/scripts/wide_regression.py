"""A model of more than 64 KiB, since `dance.attach` sends smaller gradients uncompressed."""

from regression import WIDTH, Model
from torch import nn


class WideModel(Model):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, 256), nn.Tanh(), nn.Linear(256, WIDTH))
