"""`transformers.Trainer` with its own schedule, clipping and checkpoints."""

import torch
from regression import ADAM_EPSILON, Model, evaluate
from trainer_options import BATCH_SIZE, EPOCHS, SAVED_STEP, options, rows
from transformers import Trainer, TrainerCallback, TrainingArguments

import dance


class SaveOnce(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save = options.save and state.global_step == SAVED_STEP


model = Model()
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
trainer = Trainer(model, args, train_dataset=[{"x": row} for row in rows], callbacks=[SaveOnce()])
dance.integrations.attach(trainer, **options.attach)
trainer.train(resume_from_checkpoint=options.resume)
results = {"losses": [evaluate(model)]}
torch.distributed.barrier()
