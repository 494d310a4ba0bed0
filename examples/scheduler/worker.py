"""A worker: any program that runs until it gets SIGTERM. What it prints is in the log of its agent's directory."""

import os
import signal
import sys

name = os.environ["CLUSTERKIT_WORKER"]  # such as resize-3
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
print(f"{name} makes pictures of {os.environ['SIZE']} pixels", flush=True)
while True:
    signal.pause()  # here it would make pictures
