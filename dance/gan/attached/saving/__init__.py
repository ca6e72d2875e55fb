"""The checkpoints of ``attach(checkpoints=FOLDER)``.

`checkpoints` saves and resumes one rank. `resumption` keeps the settings that the script has since changed.
`old_states` converts what earlier releases have saved.
"""
