"""The server and the external emitter of docs/start/redis.md, with Flask-SocketIO itself."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.support.web_servers import TIMEOUT, isolate_group

PAGE = Path(__file__).parents[3] / "docs/start/redis.md"
IMPORTS = """
from flask import Flask
from flask_socketio import SocketIO
from clusterkit.contrib.socketio import Manager
"""
BROWSER = """
import os, subprocess, sys
from werkzeug.test import Client

browser, url = Client(site.sockio_mw), "/socket.io/?EIO=4&transport=polling"
url += "&sid=" + browser.get(url).text.split('"')[3]
browser.post(url, data="40")
assert browser.get(url).text.startswith("40")
subprocess.run([sys.executable, "-c", sys.argv[1]], check=True)
print(browser.get(url).text, flush=True)
os._exit(0)  # the threads of the server never end
"""


@pytest.mark.slow
def test_an_emitter_without_an_app_reaches_a_browser_of_another_process(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    site, emitter = re.findall(r"^(?:site|emitter) = SocketIO\(.*", PAGE.read_text(), re.MULTILINE)
    task = f"{IMPORTS}{emitter}\nemitter.emit('news', {{'text': 'hello'}})"
    printed = subprocess.check_output([sys.executable, "-c", IMPORTS + site + BROWSER, task], timeout=TIMEOUT)
    assert printed == b'42["news",{"text":"hello"}]\n'
