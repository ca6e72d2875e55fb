"""`dance.attach` with a `transformers.Trainer`."""

import torch
from regression import ADAM_EPSILON, evaluate
from trainer_options import BATCH_SIZE, EPOCHS, options, rows
from transformers import Trainer, TrainingArguments
from wide_regression import WideModel

import dance

model = WideModel()
args = TrainingArguments(
    "out",
    use_cpu=True,
    ddp_backend="gloo",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH_SIZE,
    learning_rate=0.01,
    adam_epsilon=ADAM_EPSILON,
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=[{"x": row} for row in rows])
dance.attach(trainer, **options.attach)
trainer.train()
results = {"losses": [evaluate(model)]}
torch.distributed.barrier()
