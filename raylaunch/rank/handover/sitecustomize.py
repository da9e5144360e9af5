"""Hands the command line of a new Ray worker over to a worker of raylaunch. See `rank/worker_actor.py`.

This folder is on the PYTHONPATH of a worker's actor, so Python runs this file when Ray starts a process for that actor.
Tasks of the actor inherit the path. Their processes find no listener, and start as usual.
"""

import contextlib
import importlib
import json
import os
import socket
import struct
import sys


def hand_over(address: str) -> bool:
    """Send the command line. Return whether the worker has registered with Ray in place of this process."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(f"\0{address}")
        _, user, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if user == os.getuid():  # the command line may contain a password
            connection.sendall(json.dumps(sys.argv).encode() + b"\n")
            return bool(connection.recv(1))
    return False


if __name__ == "sitecustomize":
    # If the worker dies before it registers, this process goes on: Ray 2.60 would wait 60 s for the registration.
    if sys.argv[0].endswith("default_worker.py") and hand_over(os.environ.get("RAYLAUNCH_HANDOVER", "")):
        os._exit(0)
    # Run the sitecustomize that this one hides. If there is none, Python ignores the ImportError.
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    del sys.modules[__name__]
    importlib.import_module(__name__)
