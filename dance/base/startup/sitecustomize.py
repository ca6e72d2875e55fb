"""Runs at the start of every Python process under `dance run` and `dance join`.

It starts `dance_hooks`, takes its folder off ``sys.path``, and makes way for the user's own sitecustomize. A
job may call tools in any interpreter, so this file must remain valid in Python 2.7 and 3.6.
"""

import os
import sys

_OLDEST_PYTHON = (3, 13)  # that can have dance

if __name__ == "sitecustomize":
    hooks = __import__("dance_hooks") if sys.version_info >= _OLDEST_PYTHON else None
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    if hooks is not None:
        del sys.modules["dance_hooks"]
        hooks.start()
    this_module = sys.modules.pop("sitecustomize")  # Python 2 empties a module that has no reference
    __import__("sitecustomize")  # Python ignores the error if there is no other
