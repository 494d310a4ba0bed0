"""A worker can be any program that runs until it gets SIGTERM. Its output goes to a log in its agent's directory."""

import os
import signal
import sys

name = os.environ["CLUSTERKIT_WORKER"]  # such as resize-3
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
print(f"{name} makes pictures of {os.environ['SIZE']} pixels", flush=True)
while True:
    signal.pause()  # here it would make pictures
