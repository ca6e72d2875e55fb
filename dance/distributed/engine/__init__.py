"""The executor: the only path from a public collective to a transport.

request, repeats                the call as data, and the decisions of an earlier call like it
execution                       chooses the codecs, makes the buffers, and ends with statistics in a `Work`
codec_choice, policies          a call's codecs, fixed or chosen by a policy on which the ranks agree
route                           chooses the transport
buffers                         supply the spans to encode, and take the sums
pieces, residuals, temporaries  tensors and residuals as vectors, and reused memory
overflow, spikes                overflows of float16, and the detection of spikes
group                           what this process keeps for each process group
threads, unawaited              the threads of asynchronous calls, and their end
call_stats, totals, profiling   the statistics of calls, and their entries in torch's profiler
bypass                          marks the calls that `compress_all` leaves alone

Training methods pass a `Request` to `execution.submit`, or start an `Execution` with buffers of their own.
"""
