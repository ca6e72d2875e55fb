"""A loop under Accelerate with a prepared scheduler, which resumes at an epoch."""

import torch
from accelerate import Accelerator
from regression import ADAM_EPSILON, Model, evaluate
from trainer_options import BATCH_SIZE, EPOCHS, options, rows

import dance

accelerator = Accelerator(cpu=True)
attached = dance.integrations.attach(accelerator, **options.attach)
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=ADAM_EPSILON)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = torch.utils.data.DataLoader(rows, BATCH_SIZE)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
if options.resume:
    accelerator.load_state("state")

for epoch in range(1 if options.resume else 0, EPOCHS):
    for batch in loader:
        accelerator.backward(model(batch)["loss"])
        accelerator.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    if options.save and epoch == 0:
        accelerator.save_state("state")
attached.sync()
results = {"losses": [evaluate(accelerator.unwrap_model(model))]}
accelerator.wait_for_everyone()
