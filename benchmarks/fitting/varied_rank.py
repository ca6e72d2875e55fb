"""A rank of `dance fit` whose arguments of `gan.attach` are overridden by a variable of the environment."""

import json
import os
import sys
from unittest import mock

from dance.gan.attached import attach
from dance.gan.fitting import rank, training

OPTIONS_VARIABLE = "FIT_OPTIONS"
preload = rank.preload

if __name__ == "__main__":
    options = json.loads(os.environ[OPTIONS_VARIABLE])
    with mock.patch.object(training, "attach", lambda *args, **kwargs: attach(*args, **kwargs | options)):
        sys.exit(rank.main())
