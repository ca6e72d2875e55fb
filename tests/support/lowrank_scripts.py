"""Training scripts with "lowrank" under DDP, one for each habit."""

import copy
import io
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn

import dance.ddp

CODEC = "lowrank:bits=0.5"
SEEN_TOKENS = 40
HABITS = [
    "plain", "two optimizers", "no_sync", "accumulation", "scaler", "bfloat16", "tied", "frozen", "unused",
    "compile", "sites", "bucket view", "rules", "changing rate", "own seeds", "eval mode",
]  # fmt: skip
GPU_HABITS = ["plain", "bfloat16", "sites", "changing rate"]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(100, 48)
        self.hidden = nn.Linear(48, 48)
        self.branch = nn.Linear(48, 48)
        self.head = nn.Linear(48, 100)

    def forward(self, tokens, uses_branch=True):
        features = self.hidden(self.embedding(tokens)).tanh()
        if uses_branch:
            features = features + self.branch(features)
        return nn.functional.cross_entropy(self.head(features).float(), tokens + 1)


class Script:
    def __init__(self, habit="plain", codec=CODEC, group=None, **options):
        torch.manual_seed(0)
        self.habit = habit
        self.model = Net().to(torch.bfloat16 if habit == "bfloat16" else torch.float32)
        if habit == "tied":
            self.model.head.weight = self.model.embedding.weight
        self.model.hidden.requires_grad_(habit != "frozen")
        self.ddp = nn.parallel.DistributedDataParallel(
            self.model,
            process_group=group,
            bucket_cap_mb=1 if habit == "compile" else 0.02,
            find_unused_parameters=habit == "unused",
            gradient_as_bucket_view=habit == "bucket view",
        )
        self.ddp.train(habit != "eval mode")
        if habit == "compile":
            self.ddp = torch.compile(self.ddp, backend="eager")
        params = list(self.model.parameters())
        self.optimizers = [torch.optim.Adam(params, 0.02)]
        if habit == "two optimizers":
            self.optimizers = [torch.optim.SGD(params[:2], 0.1, 0.5), torch.optim.Adam(params[2:], 0.02)]
        self.scaler = torch.amp.GradScaler("cpu", enabled=habit == "scaler")
        options |= {
            "sites": {"group": [[0, 1], [2]]},
            "rules": {"rules": {"*.bias": "none", "head.*": "int8"}},
            "own seeds": {"seed": dist.get_rank()},
        }.get(habit, {})
        self.state = dance.ddp.attach(self.ddp, codec, optimizer=self.optimizers, min_bytes=0, **options)

    def compute_loss(self, module, step, rank):
        torch.manual_seed(100 * step + rank)
        return module(torch.randint(SEEN_TOKENS, (32,)), self.habit != "unused" or step % 4 == rank)

    def backward(self, step):
        rank = dist.get_rank()
        if self.habit == "changing rate":
            self.state.codec = f"lowrank:bits={(0.25, 1, 3, 0.5, 8, 0.25, 32, 0.5)[step % 8]}"
        if self.habit == "changing wait":
            options = ("1,wait=0.125", "0.25,wait=0.125", "1,wait=0.5", "3", "1,wait=0.25", "0.5")
            self.state.codec = f"lowrank:bits={options[step % 6]}"
        self.model.zero_grad()
        if self.habit in ("no_sync", "accumulation"):
            with self.ddp.no_sync() if self.habit == "no_sync" else nullcontext():
                self.compute_loss(self.ddp, step + 99, rank).backward()
        overflows = self.habit == "scaler" and step in (4, 7) and rank == 1
        self.scaler.scale(
            self.compute_loss(self.ddp, step, rank) * (torch.inf if overflows else 1)
        ).backward()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            for optimizer in self.optimizers:
                self.scaler.step(optimizer)
            self.scaler.update()
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().cpu()

    def keep_gradients(self):
        """Steps without a change of the weights, so that the gradients do not count as discarded."""
        torch.optim.SGD(self.model.parameters(), 0.0).step()

    def list_parts(self):
        return [self.state, self.model, self.scaler, *self.optimizers]


def train_and_resume(habit, codec=CODEC):
    script = Script(habit, codec)
    first_loss = script.compute_loss(script.model, 1000, 0).item()
    unseen_rows = script.model.embedding.weight[SEEN_TOKENS:].detach().clone()
    script.train(range(5))
    file = io.BytesIO()
    torch.save([part.state_dict() for part in script.list_parts()], file)
    weights = script.train(range(5, 8))
    resumed = Script(habit, codec)
    for part, snapshot in zip(resumed.list_parts(), torch.load(io.BytesIO(file.getvalue())), strict=True):
        part.load_state_dict(snapshot)
    return {
        "resumes": torch.equal(resumed.train(range(5, 8)), weights),
        "weights": script.train(range(8, 16)),
        "learns": script.compute_loss(script.model, 1000, 0).item() < first_loss / 2,
        "rows rest": habit == "tied" or torch.equal(script.model.embedding.weight[SEEN_TOKENS:], unseen_rows),
    }


def measure_lost_gradient(habit, codec=CODEC):
    """Returns the largest difference between true gradients, and those delivered or in the residuals."""
    script = Script(habit, codec)
    twin = copy.deepcopy(script.model)
    delivered = dict.fromkeys(dict(twin.named_parameters()), 0.0)
    for step in range(12):
        if step == 11 and "wait" in codec:
            script.state.codec = CODEC  # delivers the last late directions
        script.backward(step)
        for rank in range(3):
            (script.compute_loss(twin, step, rank) / 3).backward()
        for name, param in script.model.named_parameters():
            delivered[name] += 0.0 if param.grad is None else param.grad
        script.keep_gradients()
    errors = []
    for name, param in twin.named_parameters():
        residual = script.state.residuals.residual(name).clone()
        dist.all_reduce(residual)
        errors.append((param.grad - delivered[name] - residual.view_as(param)).abs().max().item())
    return max(errors)


def check_runs(runs):
    for run in runs:
        assert torch.equal(run["weights"], runs[0]["weights"])
        assert [name for name, holds in run.items() if holds is False] == []
