"""Fine-tunes distilgpt2 with transformers.Trainer; the ranks average their models every 5 steps.

    torchrun --standalone --nproc-per-node 2 examples/trainer_gpt2.py

It needs the extra [transformers], and downloads the model (350 MB) from huggingface.co.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import dance

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--text", type=Path, help="a UTF-8 file to learn from; default: Python's manual")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--ddp", action="store_true", help="send all gradients in every step instead")
parser.add_argument("--out", default="runs/gpt2", help="folder for the model")
options = parser.parse_args()

text = options.text.read_text("utf-8-sig") if options.text else "\n".join(topics.values())
tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
tokens = tokenizer(text, verbose=False).input_ids
data = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens).unfold(0, 64, 64)]
model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")

args = TrainingArguments(
    options.out,
    save_strategy="no",
    report_to=[],
    max_steps=options.steps,
    per_device_train_batch_size=4,
    logging_steps=20,
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model=model, args=args, train_dataset=data)
if not options.ddp:
    # Updates travel at 1 bit per weight and are applied one step later, while training goes on. `scale_lr`
    # multiplies the learning rate by the square root of the number of ranks.
    dance.integrations.attach(trainer, every=5, delay=1, codec="eden:bits=1", scale_lr=True)  # added
seconds = trainer.train().metrics["train_runtime"]
trainer.save_model()
if trainer.is_world_process_zero():
    print(f"{options.steps / seconds:.5f} steps per second; the model is in {options.out}")
