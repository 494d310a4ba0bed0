"""A forked child finds or resets each kind of state that the parent's threads have left."""

import subprocess
import sys

import pytest

PARENT = """
import asyncio, concurrent.futures.thread, os, signal, sys, threading
from clusterkit.base.introspection import forks, heap

def hold(*locks):
    holder = threading.Thread(target=lambda: [lock.acquire() for lock in locks])
    holder.start()
    holder.join()

def in_child(check):
    if (pid := forks.fork()) == 0:
        signal.alarm(100)
        print(check(), flush=True)
        os._exit(0)
    os._exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""

PROGRAMS = {
    "locks": """
plain, reentrant, bounded = threading.Lock(), threading.RLock(), threading.BoundedSemaphore()
of_asyncio = asyncio.Lock()
hold(plain, reentrant, bounded)
asyncio.run(of_asyncio.acquire())
owners = [type(f"Owner{number}", (), {"lock": globals().pop(name)}) for number, name in enumerate(
    ["plain", "reentrant", "bounded", "of_asyncio"]
)]
in_child(lambda: set(forks.held_locks()) == {f"the lock of __main__.Owner{number}" for number in range(4)})
""",
    "thread pools": """
pool = concurrent.futures.ThreadPoolExecutor(1)
pool.submit(int).result()
in_child(lambda: forks.renew_thread_pools() or pool.submit(bool, 1).result(60))
""",
    "the lock of all pools": """
assert "_global_shutdown_lock" in vars(concurrent.futures.thread)
seen = []
os.register_at_fork(before=lambda: seen.append(concurrent.futures.thread._global_shutdown_lock))
in_child(lambda: not hasattr(seen[0], "locked") and hasattr(concurrent.futures.thread._global_shutdown_lock, "locked"))
""",
    "imports": """
is_importing = threading.Event()
class Finder:
    def find_spec(self, name, *_):
        return __import__("importlib.machinery").machinery.ModuleSpec(name, self) if name == "slow" else None
    def create_module(self, spec): pass
    def exec_module(self, module):
        is_importing.set()
        threading.Event().wait()
sys.meta_path.append(Finder())
threading.Thread(target=__import__, args=["slow"], daemon=True).start()
is_importing.wait()
in_child(lambda: list(forks.unfinished_imports()) == ["the import lock of slow"])
""",
    "the event loop": """
def check():
    forks.forget_event_loop()
    return asyncio.run(asyncio.sleep(0, True))
async def main():
    in_child(check)
asyncio.run(main())
""",
    "instances": """
class Base: pass
class Derived(Base): pass
objects = {Base(), Derived()}
in_child(lambda: set(heap.instances(Base)) == objects)
""",
    "objects that are kept": """
finalized = []
class Kept:
    def __del__(self): finalized.append(1)
heap.keep_forever(Kept())
in_child(lambda: not finalized)
""",
}


@pytest.mark.parametrize("subject", PROGRAMS)
def test_a_child_finds(subject):
    command = [sys.executable, "-c", PARENT + PROGRAMS[subject]]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert result.stdout == "True\n", result.stderr
