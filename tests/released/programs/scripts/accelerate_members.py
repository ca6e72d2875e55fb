"""A loop under Accelerate at nodes that are members, which divide the batches of two epochs."""

import torch
from accelerate import Accelerator
from regression import ADAM_EPSILON, Model, evaluate
from trainer_options import BATCH_SIZE, options, rows

import dance
from dance.distributed.members import Members

members = Members.from_env()
accelerator = Accelerator(cpu=True)
attached = dance.integrations.attach(accelerator, members=members, **options.attach)
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=ADAM_EPSILON)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
loader = torch.utils.data.DataLoader(rows, BATCH_SIZE)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)

for batch in attached.batches(loader, steps=8):
    with accelerator.accumulate(model):
        accelerator.backward(model(batch)["loss"])
        accelerator.clip_grad_norm_(model.parameters(), 0.3)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
results = {"losses": [evaluate(accelerator.unwrap_model(model))]}
