"""The codec of images in plain Python and float64, written from csrc/spec/images.md."""

import io
from itertools import product

import numpy as np
from scipy.fft import dctn, idctn


def list_tiles(shape):
    """Returns the index of each tile in an array of (batch, channels, depth, height, width)."""
    stacked_axis = 2 if shape[2] > 1 else 1
    axes = [
        [slice(start, start + 8) for start in range(0, size, 8)]
        if axis in (stacked_axis, 3, 4)
        else range(size)
        for axis, size in enumerate(shape)
    ]
    return list(product(*axes))


def by_channel(numbers):
    return np.float32(numbers).astype(float).reshape(-1, 1, 1, 1)


def weigh(shape, is_tilted):
    _, v, u = np.indices(shape)
    return np.sqrt(1 + np.hypot(u, v)) if is_tilted else 1.0


def murmur(word):
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35), (16, 1)):
        word = (word ^ word >> shift) * np.uint32(factor)
    return word


def transform(values, rounding):
    """Returns the codes before their rounding, each in the place of a value of its tile."""
    result = (values - by_channel(rounding.centers)) / by_channel(rounding.steps)
    for number, tile in enumerate(list_tiles(values.shape)):
        shape = result[tile].shape
        result[tile] = dctn(result[tile], norm="ortho") / weigh(shape, rounding.is_tilted)
        if rounding.is_stochastic:
            plane, v, u = np.indices(shape, np.uint32)
            words = murmur(murmur(murmur(8 * number + plane) ^ rounding.seed) + 16 * (u // 2) + v)
            result[tile] += ((words >> 16 * (u % 2) & 0xFFFF) - 32767.5) / 2**16
    return result


class Bits:
    def __init__(self, file):
        self.file, self.left = file, []

    def number(self, count):
        while len(self.left) < count:
            [byte] = self.file.read(1)
            self.left += [byte >> i & 1 for i in range(8)]
        return sum(self.left.pop(0) << i for i in range(count))

    def sized(self, size):
        return size and 2 ** (size - 1) + self.number(size - 1)

    def table(self):
        lengths = [(self.number(4), 16 * row + i) for row in range(7) for i in range(self.number(5))]
        table, used = {}, 0.0
        for length, symbol in sorted(lengths):
            if length:
                table[format(int(used * 2**length), f"0{length}b")] = symbol
                used += 2**-length
        return table

    def symbol(self, table):
        word = ""
        while word not in table:
            word += str(self.number(1))
        return table[word]


def read_block(bits, tables, block, neighbour_class):
    height, width = block.shape
    scan = sorted(np.ndindex(height, width), key=lambda at: (at[1] * height + at[0] * width, at[1]))
    n = bits.symbol(tables[neighbour_class])
    own_class = sum(n >= least for least in (1, 4, 9, 18, 32, 50))
    for i in range(n):
        stage = sum(border < i for border in (0, n / 8, n / 3, 2 * n / 3))
        run_size, size = divmod(bits.symbol(tables[6 + 6 * stage + own_class]), 16)
        del scan[: bits.sized(run_size)]
        block[scan.pop(0)] = (-1) ** bits.number(1) * bits.sized(size + 1)
    return own_class


def decode(data, shape):
    """Returns the codes, placed as by `transform`, and the values."""
    file = io.BytesIO(data)
    flags = file.read(5)[0]
    fields = [np.frombuffer(file.read(4 * shape[1]), "<f4") for _ in range(4 if flags & 4 else 2)]
    steps, centers, *bounds = map(by_channel, fields)
    bits, tables = Bits(file), []
    for _ in range(37):
        tables.append(bits.table() if bits.number(1) else tables[-1])
    tiles = list_tiles(shape)
    codes, values = np.zeros(shape), np.zeros(shape)
    for chunk, size in enumerate(np.frombuffer(file.read(4 * len(tiles[::256])), "<u4")):
        bits, classes, means = Bits(io.BytesIO(file.read(size))), [0] * 8, [0] * 8
        for tile in tiles[256 * chunk :][:256]:
            for plane, block in enumerate(codes[tile]):
                classes[plane] = read_block(bits, tables, block, classes[plane])
                if not flags & 2:
                    means[plane] = block[0, 0] = block[0, 0] + means[plane]
            values[tile] = idctn(codes[tile] * weigh(codes[tile].shape, flags & 2), norm="ortho")
    assert len(file.read()) == 4
    values = values * steps + centers
    return codes, values.clip(*bounds) if bounds else values
