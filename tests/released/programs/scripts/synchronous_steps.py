"""`dance.synchronous.attach` with clipping and a scheduler, whose nodes can stop and resume."""

import argparse
import json
import os

import torch
from regression import ADAM_EPSILON, Model, evaluate, make_rows

import dance.synchronous
from dance.distributed.members import Members

STEPS = 8

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--adam", action="store_true")
parser.add_argument("--own-resume", action="store_true", help="save with torch.save instead of Checkpoints")
parser.add_argument("--stop", type=int, help="the number of steps after which the nodes save and leave")
options = parser.parse_args()

members = Members.from_env()
model = Model()
if options.adam:
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, eps=ADAM_EPSILON)
else:
    optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
run = dance.synchronous.attach(model, optimizer, members=members, **options.attach)
run.register(scheduler=scheduler)
run.weight = 1 + members.node

parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "run": run}
path = f"node-{members.node}.pt"
if not options.own_resume:
    checkpoints = dance.elastic.Checkpoints("checkpoints", **parts)
    checkpoints.resume()
elif os.path.exists(path):
    states = torch.load(path)
    for name, part in parts.items():
        part.load_state_dict(states[name])

losses = []
for step in run.steps(options.stop or STEPS):
    optimizer.zero_grad()
    model(make_rows(32, seed=10 * step + members.node))["loss"].backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    optimizer.step()
    scheduler.step()
    losses.append(evaluate(model))
if options.stop and options.own_resume:
    torch.save({name: part.state_dict() for name, part in parts.items()}, path)
elif options.stop:
    checkpoints.save(options.stop)
run.close()
results = {"losses": losses}
