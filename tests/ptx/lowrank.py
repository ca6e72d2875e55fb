"""Runs steps of "lowrank" with the CPU's passes and with the interpreted CUDA kernels, and compares bits."""

from itertools import accumulate

from ptx import build, gpu

SHAPES = [(70, 33), (70, 33), (530, 9), (5, 200), (77,), (30, 30)]


def main():
    device = gpu.start(*build.core())
    import torch

    from dance.codecs import _native
    from dance.lowrank.algorithm import expand, project
    from dance.lowrank.budget import Budget
    from dance.lowrank.kernels import Stack
    from dance.lowrank.planner import Gradients, Planner

    run_stack = Stack.run
    run_pass = _native.lowrank_pass

    def as_bytes(values):
        tensors = [value for value in values if torch.is_tensor(value) and value.numel()]
        return [tensor.view(-1).view(torch.uint8).numpy() for tensor in tensors]

    def run_on_open_arrays(stack, kernel, **arrays):
        for array in as_bytes([*vars(stack).values(), *arrays.values()]):
            device.open(array)
        run_stack(stack, kernel, **arrays)

    def train(dtype, ordinal):
        _native.lowrank_pass = lambda *args: run_pass(*args[:3], ordinal, 0)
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
            shapes = [residual.shape for residual in residuals]
            gradients = Gradients(
                names=tuple("abcdef"), shapes=shapes, values=grads, residuals=residuals, budget=Budget([])
            )
            message = planner.get_plan(gradients, density=0.2, step=step, world=3).allocate(
                grads, weight=0.3, seed=step
            )
            states = [tensor for state in planner.states.values() for tensor in vars(state).values()]
            for array in as_bytes([*residuals, *states]):
                device.open(array)
            project(message)
            expand(message, 0.1 * message.factors)
            results += [array.tobytes() for array in as_bytes([grads, message.verdicts, *residuals, *states])]
        return results

    Stack.run = run_on_open_arrays
    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        assert train(dtype, 0) == train(dtype, -1), dtype
    *_, launches = device.take_counts()
    assert launches > 0


if __name__ == "__main__":
    main()
