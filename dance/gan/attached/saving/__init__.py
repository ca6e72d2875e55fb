"""The checkpoints of ``attach(checkpoints=FOLDER)``.

`checkpoints` saves and resumes one rank, in `checkpoint_files`. `resumption` keeps the settings that the
script has since changed, which `script_settings` finds, and `lr_schedulers` moves the script's schedulers.
`old_states` converts what earlier releases have saved.
"""
