"""Helpers for all other packages: files, text, processes, snapshots, and lazy imports.

files, store, packing                atomic writes, the checkpoint store, and states as safetensors
changes                              the files of a command, which appear wholly or not at all
snapshot, other_world                snapshots of per-rank state, and their refusal by all ranks
read_text, write_text, charts        users' text files, the escaping of their text, and charts
records                              typed records from JSON
tables, numbers                      the reader and the writer of all tables, and the numbers in their cells
transcript, progress                 lines for the user, their copy in a log, and progress bars
launch, forking, rendezvous, slurm   local processes, their store, and Slurm as a launcher
program, startup, site_names         a user's program under `dance run` or `dance join`
threads, memory                      the usable cores and bytes
interrupts, eager                    blocks that Ctrl-C must not end, or torch.compile enter
tcp, outbox                          measurements of connections, and counts of sent messages
patching, instances                  changes to foreign objects and their undoing; the search for such objects
lazy, moved, spelling                lazy names, the classes of old pickles, and aliases of arguments
"""
