"""Compresses the messages of any torch.distributed program, below its calls (docs/any_program.md).

A call of the program passes these modules:

    operators     Python kernels of torch's ``c10d`` operators; they pass on what no rule applies to
    collectives   turns an operator's arguments into a `Request` for the executor
    routes        compares the ranks' `rules`, measures the `link`, and decides on the codec
    messages      send and receive, which the executor does not have
    padding       clears DeepSpeed's padding before a lossy sum
    work          the handle that torch gets

`compression` has `compress_all`, which installs the kernels, and `traffic` its statistics.
"""
