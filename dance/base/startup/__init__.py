"""The folder that `dance run` and `dance join` put on PYTHONPATH; see `dance.base.program`."""
