"""The checkpoints of ``attach(checkpoints=FOLDER)``, and the script's state after a resume or a return.

`checkpoints` saves and resumes one rank, in `checkpoint_files`. `resumption` keeps the settings that the
script has since changed, which `script_settings` finds. `migration` converts what earlier releases saved.
`outside` reads and writes such files without a run.

`script_state` follows the loop. `schedules` finds the script's schedulers, and `schedule` moves one of them.
`network_copies` finds a moving average, and `dp_sgd` the parts of Opacus.
"""
