"""Local SGD with error feedback, and nothing else: the oracle of `LocalSGD`."""

import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

import dance


class PlainLocalSGD:
    def __init__(self, model, every, codec="int8", outer_optimizer=dance.local_sgd.outer.averaging):
        self.weights = [p.detach() for _, p in sorted(model.named_parameters())]
        self.start = parameters_to_vector(self.weights)  # the shared weights, equal at all ranks
        dist.broadcast(self.start, src=0)
        self.feedback = dance.ErrorFeedback(codec)  # keeps what the codec leaves out
        self.outer = outer_optimizer([self.start])
        self.every = every
        self.begin_round()

    def begin_round(self):
        self.steps = 0
        sizes = [weight.numel() for weight in self.weights]
        for weight, shared in zip(self.weights, self.start.split(sizes), strict=True):
            weight.copy_(shared.view_as(weight))

    def step(self):
        self.steps += 1
        if self.steps == self.every:
            self.sync()

    def sync(self):
        change = self.start - parameters_to_vector(self.weights)  # this rank's pseudo-gradient
        dance.distributed.all_reduce(change, dist.ReduceOp.AVG, feedback=self.feedback, key="w", min_bytes=0)
        self.start.grad = change
        self.outer.step()  # with averaging: start -= change
        self.begin_round()
