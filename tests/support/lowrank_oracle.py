"""The method of dance/lowrank/algorithm.py for one tile at all ranks, in plain float64 PyTorch.

It has no rounding to 8 bits, no units and no special rows. `step` takes the all-reduce as a function.
With ``prompt_rank`` the directions after so many reach the gradient of the next step.
"""

import torch


def exact_all_reduce(factors):
    """Returns the sum, and each rank's part of its rounding error."""
    return factors.sum(0), torch.zeros_like(factors)


class PlainLowRank:
    def __init__(self, world, rows, first_factor, prompt_rank=None):
        self.prompt_rank = prompt_rank
        self.debt = 0.0
        columns = len(first_factor)
        self.residuals = torch.zeros(world, rows, columns, dtype=torch.float64)
        self.powers = [torch.ones(length, dtype=torch.float64) for length in (rows, columns)]
        self.factors = [None, first_factor.double()]  # of each side, by position and direction
        self.updates = 0
        self.steps = 0
        self.usual_size = 0.0

    def step(self, grads, all_reduce=exact_all_reduce):
        """Returns the compressed mean of ``grads``, which has a matrix for each rank."""
        side = self.steps % 2
        self.steps += 1

        def turn(matrix):
            return matrix.mT if side else matrix

        scales = [(power + 1e-4) ** 0.5 for power in self.powers]
        balance = torch.outer(*scales)
        inputs = grads.double() / len(grads)
        basis = torch.linalg.qr(self.factors[1 - side]).Q
        factors = turn((self.residuals + inputs) / balance) @ basis
        mean, errors = all_reduce(factors)
        unsent = inputs - turn((factors - errors) @ basis.T) * balance

        prompt = turn(mean[:, : self.prompt_rank] @ basis[:, : self.prompt_rank].T) * balance
        gradient = prompt + self.debt
        self.debt = turn(mean @ basis.T) * balance - prompt

        size = inputs.abs().amax(2).norm()
        if 0 < 3 * self.usual_size < size:  # an outlier
            self.usual_size *= 3
            self.residuals += self.usual_size / size * unsent
            self.debt *= self.usual_size / size
        else:
            self.usual_size = max(size, 0.98 * self.usual_size)
            self.residuals += unsent
            self.factors[side] = mean
            energies = mean.square().sum(1) * scales[side] ** 2
            self.powers[side].lerp_(energies / energies.mean(), max(0.04, 2 / (self.updates + 6)))
            self.updates += 1
        return gradient
