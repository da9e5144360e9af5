"""Makes Python behave like conda's: with this folder on PYTHONPATH, it lacks these names."""

import os
import signal

vars(os).pop("O_PATH", None)
vars(os).pop("memfd_create", None)
vars(os).pop("pidfd_open", None)
vars(signal).pop("pidfd_send_signal", None)
