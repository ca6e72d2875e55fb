"""Runs the passes of the image codec on the CPU and as interpreted CUDA kernels, and compares bits."""

from itertools import product

from ptx import build, gpu

SHAPES = [(2, 3, 1, 16, 40), (3, 1, 1, 13, 28), (1, 10, 1, 9, 3), (1, 2, 11, 10, 14)]


def main():
    device = gpu.start(*build.core())
    import torch

    from dance.codecs import _native

    def open_memory(tensor):
        return device.open(tensor.as_strided([tensor.numel()], [1]).view(torch.uint8).numpy())

    def run_passes(images, dtype, is_stochastic, ordinal):
        channels = images.shape[1]
        steps = [0.1 * (1 + channel) for channel in range(channels)]
        rounding = steps, steps, [-2.0] * channels, [1.5] * channels, 7, is_stochastic, not is_stochastic
        constants = torch.frombuffer(_native.make_image_constants(rounding, channels), dtype=torch.float32)
        arrays = [images.clone() for _ in range(3)]
        views = [(open_memory(array), dtype, array.shape, array.stride()) for array in arrays]
        codes = torch.zeros(_native.count_image_codes(views[0]), dtype=torch.int16)
        for number, view in enumerate(views):
            _native.run_image_pass(
                number, view, open_memory(constants), 7, is_stochastic, open_memory(codes), ordinal, 0
            )
        return [array.float().numpy().tobytes() for array in (codes, *arrays)]

    torch.manual_seed(0)
    for shape, (dtype, name), is_stochastic in product(SHAPES, enumerate(gpu.DTYPES), (False, True)):
        order = torch.contiguous_format if is_stochastic else torch.channels_last_3d
        images = torch.randn(shape).to(getattr(torch, name), memory_format=order)
        images[0, 0, 0, 0, 0] = 6e4  # its codes saturate
        assert run_passes(images, dtype, is_stochastic, 0) == run_passes(images, dtype, is_stochastic, -1), (
            shape,
            name,
        )
    *_, launches = device.take_counts()
    assert launches > 0


if __name__ == "__main__":
    main()
