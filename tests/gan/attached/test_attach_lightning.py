"""A GAN under Lightning trains by the synchronous method, saves and resumes."""

import tempfile
import warnings

import pytest
import torch
from own_gans import adams, d_loss, mlp
from processes import run_once
from torch import nn
from torch.nn.functional import softplus

from dance.gan import attach

pytestmark = [pytest.mark.processes, pytest.mark.slow]
SITES, STEPS, EPOCHS = 2, 5, 4


def fit(rank, epochs, *, folder=None, own_file=None, ckpt_path=None, codec="lowrank:bits=1", **limits):
    """Returns the weights, the epoch and the step. Rank None trains on the rows of both sites."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False
            self.generator, self.discriminator = mlp(4, 48, 48), mlp(48, 48, 1)

        def configure_optimizers(self):
            optimizers = adams(self.generator, self.discriminator)
            for optimizer in optimizers:
                optimizer.param_groups[0]["eps"] = 1e-2  # Adam's step is continuous only with such an epsilon
            if rank is not None:
                networks = (self.generator, self.discriminator, *optimizers)
                self.gan = attach(*networks, method="synchronous", codec=codec, checkpoints=folder)
                self.trainer.fit_loop.max_epochs -= self.gan.epoch
            return optimizers

        def train_dataloader(self):
            return rows.flatten(1, 2) if rank is None else self.gan.batches(rows[:, rank])

        def training_step(self, batch):
            """It toggles the optimizers, as the step of pytorch-lightning#20866 does."""
            g_optimizer, d_optimizer = self.optimizers()
            noise, real = batch.split([4, 48], 1)
            self.descend(g_optimizer, lambda: softplus(-self.discriminator(self.generator(noise))).mean())
            fake = self.generator(noise).detach()
            self.descend(d_optimizer, lambda: d_loss(self.discriminator(real), self.discriminator(fake)))

        def descend(self, optimizer, compute_loss):
            self.toggle_optimizer(optimizer)
            self.manual_backward(compute_loss())
            optimizer.step()
            optimizer.zero_grad()
            self.untoggle_optimizer(optimizer)

        def on_train_end(self):
            if rank is not None:
                self.gan.close()

    torch.manual_seed(0)
    model = Model()
    rows = torch.randn(STEPS, SITES, 8, 52)
    torch.manual_seed(rank or 0)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        max_epochs=epochs,
        reload_dataloaders_every_n_epochs=1,
        barebones=True,
        **limits,
    )
    trainer.fit(model, ckpt_path=ckpt_path)
    if own_file is not None:
        trainer.save_checkpoint(own_file)
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    return weights, None if rank is None else (model.gan.epoch, model.gan.step)


def fit_all(rank, _world):
    warnings.filterwarnings("error", "attach")
    results = {"whole": fit(rank, EPOCHS), "exact": fit(rank, EPOCHS, codec="none")}
    results["central"] = fit(None, EPOCHS)
    results["stopped"] = fit(rank, EPOCHS, max_steps=2 * (STEPS + 2))  # Lightning counts both optimizers
    with tempfile.TemporaryDirectory() as folder:
        fit(rank, EPOCHS // 2, folder=folder)
        results["folder"] = fit(rank, EPOCHS, folder=folder)
        file = f"{folder}/lightning.ckpt"
        fit(rank, EPOCHS // 2, own_file=file, codec="none")
        results["ckpt_path"] = fit(rank, EPOCHS, ckpt_path=file, codec="none")
    return results


def test_it_equals_central_training():
    for results in run_once(fit_all, SITES):
        # Gradients below 1 round by 1e-7, and each of 40 updates multiplies that by at most lr / eps = 1.
        torch.testing.assert_close(results["exact"][0], results["central"][0], rtol=0, atol=1e-5)


@pytest.mark.parametrize(("resumed", "whole"), [("folder", "whole"), ("ckpt_path", "exact")])
def test_it_resumes_bit_for_bit(resumed, whole):
    first, second = run_once(fit_all, SITES)
    assert torch.equal(first[resumed][0], first[whole][0])
    assert torch.equal(first[resumed][0], second[resumed][0])
    assert first["folder"][1] == (EPOCHS, EPOCHS * STEPS)


def test_it_stops_within_an_epoch():
    assert [results["stopped"][1][1] for results in run_once(fit_all, SITES)] == [STEPS + 2] * SITES
