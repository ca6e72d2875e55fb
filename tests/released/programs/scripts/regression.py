"""The model and the data of the scripts that are no GANs."""

import torch
from torch import nn

WIDTH = 32
ADAM_EPSILON = 1e-2  # with a small one, Adam would amplify the roundings of gradients near zero


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        return {"loss": (self.layers(x) - x.flip(1)).square().mean()}


def make_rows(count, seed):
    """Returns rows whose variance lies in few directions, so that gradients are nearly of low rank."""
    scales = 2 * 0.7 ** torch.arange(WIDTH)
    return scales * torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(seed))


def evaluate(model):
    model.eval()
    with torch.no_grad():
        loss = model(make_rows(64, seed=10_000))["loss"]
    model.train()
    return loss.item()
