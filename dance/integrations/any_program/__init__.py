"""Compresses the messages of any torch.distributed program, below its calls (docs/other_methods.md).

`compression` has `compress_all`, and `launched` calls it in the processes of `dance run`. A call of the
program then passes these modules:

    operators     Python kernels of torch's ``c10d`` operators; they pass on what no rule applies to
    calls         reads the arguments of a collective
    routes        decides on the codec, from the `rules`, the `machines` and the rate of the `link`
    agreement     finds ranks that have other rules, or none
    collectives   submits a collective to the executor; `padding` protects DeepSpeed's lossy sums
    messages      send and receive over gloo, which the executor does not have; `nccl_messages` over NCCL
    work          the handle that torch gets; `collective_work` has those of collectives over gloo
    traffic       counts the call

`background` keeps track of the calls and threads that must end before the process does. `scopes` has the
calls of `compress_all` that are in force, and `tags` their gloo tags.

Terms:

- The *rules* are the arguments of `compress_all`: a codec for each of *sums* (reductions), *pairs* (send,
  receive and all-to-all) and copies (gathers and broadcast).
- A call is *even* if all ranks are known to pass the same sizes.
- A *boxed* handle is a `Work` in the form that torch's operators return.
- A *holder* is the C++ handle that owns a `Pending`, and so keeps it alive.
"""
