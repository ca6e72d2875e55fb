"""The method of dance/lowrank/algorithm.py for one tile at all ranks, in plain float64 PyTorch.

It has no rounding to 8 bits, no units and no special rows. `step` takes the all-reduce as a function.
"""

import torch


def exact_all_reduce(factors):
    """Returns the sum, and each rank's part of its rounding error."""
    return factors.sum(0), torch.zeros_like(factors)


class PlainLowRank:
    def __init__(self, world, rows, first_factor):
        columns = len(first_factor)
        self.residuals = torch.zeros(world, rows, columns, dtype=torch.float64)
        self.powers = [torch.ones(length, dtype=torch.float64) for length in (rows, columns)]
        self.factor = first_factor.double()  # (position, direction)
        self.steps = 0

    def step(self, grads, all_reduce=exact_all_reduce):
        """Returns the compressed mean of ``grads``, which has a matrix for each rank."""
        side = self.steps % 2

        def turn(matrix):
            return matrix.mT if side else matrix

        scales = [(power + 1e-4) ** 0.5 for power in self.powers]
        balance = torch.outer(*scales)
        self.residuals += grads / len(grads)
        basis = torch.linalg.qr(self.factor).Q
        factors = turn(self.residuals / balance) @ basis
        self.factor, errors = all_reduce(factors)
        self.residuals -= turn((factors - errors) @ basis.T) * balance

        energies = self.factor.square().sum(1) * scales[side] ** 2
        self.powers[side].lerp_(energies / energies.mean(), max(0.04, 2 / (self.steps + 6)))
        self.steps += 1
        return turn(self.factor @ basis.T) * balance
