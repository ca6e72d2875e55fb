"""Trains a GAN under Accelerate at two sites, each of which has one cluster of points.

    torchrun --standalone --nproc-per-node 2 examples/gan_accelerate.py

Only the optimizers are prepared: `prepare` would wrap the networks in DDP, and divide a site's loader.
"""

import torch
from accelerate import Accelerator
from torch import nn
from torch.nn.functional import softplus

import dance

CENTRES = torch.tensor([[-3.0, 0.0], [3.0, 0.0]])

accelerator = Accelerator(cpu=not torch.cuda.is_available())
device = accelerator.device
torch.manual_seed(accelerator.process_index)
points = CENTRES[accelerator.process_index] + torch.randn(6400, 2)
loader = points.to(device).split(64)

generator = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 2)).to(device)
discriminator = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 1)).to(device)
g_optimizer = accelerator.prepare(torch.optim.Adam(generator.parameters(), 1e-3, (0.5, 0.999)))
d_optimizer = accelerator.prepare(torch.optim.Adam(discriminator.parameters(), 4e-3, (0.5, 0.999)))

gan = dance.gan.attach(generator, discriminator, g_optimizer, d_optimizer)
for _ in range(6):
    for real in gan.batches(loader):  # keeps the sites in step
        # Each site draws from its own sector of the normal distribution; together they cover all of it.
        fake = generator(gan.randn(len(real), 4, device=device))
        d_losses = softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))
        d_optimizer.zero_grad()
        accelerator.backward(d_losses.mean())
        d_optimizer.step()
        g_loss = softplus(-discriminator(fake)).mean()
        g_optimizer.zero_grad()
        accelerator.backward(g_loss)
        accelerator.clip_grad_norm_(generator.parameters(), 1.0)
        g_optimizer.step()
    accelerator.print("generator loss by site:", accelerator.gather(g_loss.detach()))

if accelerator.is_main_process:
    samples = generator(torch.randn(1000, 4, device=device)).cpu()
    shares = (torch.cdist(samples, CENTRES) < 2.5).float().mean(0)
    print(f"samples near each site's cluster: {shares[0]:.2f} {shares[1]:.2f}")
