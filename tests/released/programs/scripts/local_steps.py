"""Local SGD with a scheduler, alone or with members, whose nodes can be preempted or killed."""

import argparse
import json
import os
import signal

import torch
import torch.distributed as dist
from regression import Model, evaluate, make_rows

import dance
from dance.distributed.members import Members
from dance.local_sgd import LocalSGD, diloco

ROUNDS = 6

parser = argparse.ArgumentParser()
parser.add_argument("--attach", type=json.loads)
parser.add_argument("--scale-lr", action="store_true")
parser.add_argument("--step-hook", action="store_true", help="step the scheduler in a hook of the optimizer")
parser.add_argument("--diloco", action="store_true")
parser.add_argument("--members", action="store_true")
parser.add_argument("--save", action="store_true", help="save after each round, and resume")
parser.add_argument("--preempt", nargs="*", default=[], metavar="RANK:ROUND", help="it saves and leaves")
parser.add_argument("--kill", nargs="*", default=[], metavar="RANK:ROUND")
options = parser.parse_args()

rank = int(os.environ["RANK"])
model = Model()
optimizer = torch.optim.AdamW(model.parameters(), 5e-3)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
if options.step_hook:
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
if options.scale_lr:
    options.attach["scale_lr"] = optimizer
if options.diloco:
    options.attach["outer_optimizer"] = diloco
if options.members:
    options.attach["members"] = Members.from_env()
else:
    dist.init_process_group("gloo")
local = LocalSGD(model, **options.attach)
checkpoints = dance.elastic.Checkpoints(
    "checkpoints", model=model, optimizer=optimizer, scheduler=scheduler, local=local
)
checkpoints.resume()

losses = []
while local.round < ROUNDS:
    optimizer.zero_grad()
    loss = model(make_rows(32, seed=10 * scheduler.last_epoch + rank))["loss"]
    loss.backward()
    optimizer.step()
    if not options.step_hook:
        scheduler.step()
    if not local.step():
        continue
    losses.append(evaluate(model))
    if options.save:
        checkpoints.save(local.round)
    if f"{rank}:{local.round}" in options.kill:
        os.kill(os.getpid(), signal.SIGKILL)
    if f"{rank}:{local.round}" in options.preempt:
        break
else:
    local.sync()
local.close()
results = {"losses": losses}
