"""`transformers.Trainer` at nodes that are members, with its own schedule, clipping and checkpoints."""

from regression import ADAM_EPSILON, Model, evaluate
from trainer_options import BATCH_SIZE, SAVED_STEP, options, rows
from transformers import Trainer, TrainerCallback, TrainingArguments

import dance
from dance.distributed.members import Members


class SaveAndStop(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if options.save and state.global_step == SAVED_STEP:
            control.should_save = True
            control.should_training_stop = True


members = Members.from_env()
model = Model()
args = TrainingArguments(
    "out",
    use_cpu=True,
    max_steps=8,
    per_device_train_batch_size=BATCH_SIZE,
    learning_rate=0.01,
    adam_epsilon=ADAM_EPSILON,
    save_strategy="no",
    report_to=[],
    disable_tqdm=True,
)
trainer = Trainer(model, args, train_dataset=[{"x": row} for row in rows], callbacks=[SaveAndStop()])
dance.integrations.attach(trainer, members=members, **options.attach)
trainer.train(resume_from_checkpoint=True)
results = {"losses": [evaluate(model)]}
