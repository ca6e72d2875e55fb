"""Runs steps of "lowrank" with the CPU's passes and with the interpreted CUDA kernels, and compares bits."""

from dataclasses import replace
from itertools import accumulate

from ptx import build, gpu

SHAPES = [(70, 33), (70, 33), (530, 9), (5, 200), (77,), (30, 30)]


def main():
    device = gpu.start(*build.core())
    import torch

    from dance.codecs import _native
    from dance.lowrank.algorithm import expand, project
    from dance.lowrank.budget import Budget
    from dance.lowrank.planner import Gradients, Planner
    from dance.lowrank.products import BatchedProducts

    make_passes = _native.LowRankPasses
    new_empty = torch.Tensor.new_empty

    def as_bytes(values):
        tensors = [value for value in values if torch.is_tensor(value) and value.numel()]
        return [tensor.view(-1).view(torch.uint8).numpy() for tensor in tensors]

    def open_arrays(values):
        for array in as_bytes(values):
            device.open(array)

    def open_new_array(*args, **options):  # scratch and bases
        array = new_empty(*args, **options)
        open_arrays([array])
        return array

    def train(dtype, wait, ordinal):
        _native.LowRankPasses = lambda **fields: make_passes(**fields | {"device": ordinal})
        torch.manual_seed(0)
        planner = Planner({})
        residuals = [torch.zeros(shape) for shape in SHAPES]
        ends = list(accumulate(residual.numel() for residual in residuals))
        results = []
        for step, magnitude in enumerate([1.0, 1.0, 1000.0, 1.0, 1e-4]):
            grads = (magnitude * torch.randn(ends[-1])).to(dtype)
            grads[:99] = 0  # unused rows
            grads[ends[-2] :] *= step % 2  # an unused tile
            if magnitude < 1.0:  # a return to a checkpoint
                torch._foreach_zero_(residuals)
            buckets = [
                Gradients(
                    names=tuple("abcdef"[part]),
                    shapes=[residual.shape for residual in residuals[part]],
                    values=values,
                    residuals=residuals[part],
                    budget=Budget([]),
                )
                for part, values in ((slice(1), grads[: ends[0]]), (slice(1, None), grads[ends[0] :]))
            ]
            plan = planner.get_plan(buckets, density=0.2, step=step, world=3, wait=wait)
            message = plan.allocate([bucket.values for bucket in buckets], weight=0.3, seed=step)
            arrays = message.bases, message.local_factors, message.factors
            message = replace(message, products=BatchedProducts(plan.layout, message.passes, *arrays))
            states = [tensor for state in planner.states.values() for tensor in vars(state).values()]
            open_arrays([grads, *residuals, *states, *vars(message).values(), *message.held])
            late = message.late
            if late is not None:
                open_arrays([*vars(late).values(), *late.held])
            project(message)
            message.errors.copy_(0.1 * message.factors)
            expand(message)
            if late is not None:
                errors = 0.1 * late.factors
                open_arrays([errors])
                passes = late.make_passes(late_errors=errors.data_ptr())
                passes.accept_late()
                late.batch_products(passes).deduct_late()
            results += [array.tobytes() for array in as_bytes([grads, message.verdicts, *residuals, *states])]
        return results

    torch.Tensor.new_empty = open_new_array
    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        assert train(dtype, 1.0, 0) == train(dtype, 1.0, -1), dtype
    assert train(torch.bfloat16, 0.25, 0) == train(torch.bfloat16, 0.25, -1)
    *_, launches = device.take_counts()
    assert launches > 0


if __name__ == "__main__":
    main()
