"""A Lightning module with a scheduler per step and clipping, which resumes at an epoch."""

import lightning
import torch
from regression import ADAM_EPSILON, Model, evaluate
from trainer_options import BATCH_SIZE, EPOCHS, options, rows

import dance


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch):
        return self.model(batch)["loss"]

    def on_train_epoch_end(self):
        if options.save and self.current_epoch == 0:
            self.trainer.save_checkpoint("last.ckpt")

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01, eps=ADAM_EPSILON)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


module = Module()
trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=2, max_epochs=EPOCHS, gradient_clip_val=0.3, barebones=True
)
dance.integrations.attach(trainer, **options.attach)
loader = torch.utils.data.DataLoader(rows, BATCH_SIZE)
trainer.fit(module, loader, ckpt_path="last.ckpt" if options.resume else None)
results = {"losses": [evaluate(module.model)]}
torch.distributed.barrier()
