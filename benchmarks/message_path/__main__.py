"""The benchmarks of the message path. Each of them takes ``--help``.

python -m benchmarks.message_path calls     # calls and casts, compared with Erlang/OTP
python -m benchmarks.message_path python    # calls, compared with xoscar and grpc.aio
python -m benchmarks.message_path encrypted # encrypted calls, compared with signed ones, TLS and those two
python -m benchmarks.message_path large     # large values, and small calls at the same time
python -m benchmarks.message_path link      # small calls on a link that bulk traffic fills
python -m benchmarks.message_path ring      # the cost of a call by the number of peers
python -m benchmarks.message_path actors    # the memory and CPU time of an actor
"""

import sys

from benchmarks.message_path import calls, encryption, full_link, growth, large_values, python_rivals

TABLES = {
    "calls": calls.main,
    "python": python_rivals.main,
    "encrypted": encryption.main,
    "large": large_values.main,
    "link": full_link.main,
    "ring": growth.main_ring,
    "actors": growth.main_actors,
}

if __name__ == "__main__":
    name, *arguments = sys.argv[1:] or ["calls"]
    if name not in TABLES:
        sys.exit(__doc__)
    TABLES[name](arguments)
