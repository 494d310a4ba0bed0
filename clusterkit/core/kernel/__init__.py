"""The network kernel: it routes calls and casts to mailboxes, on this node and on others.

Read `kernel`, which sends, then `inbound`, which receives, and `mailbox`. The other modules, by subject:

- One message: `address`, `request`, `calls`, `exceptions`, `turns`
- A receiver on the same node: `inner_calls`, `own_node`
- A receiver that is full or has not started: `admission`, `flow`, `starting`
- A message that is too large for one record: `large`
- A receiver in a child process, whose handlers compute: `budget`
- A receiver that exits or can never answer: `monitors`, `deadlocks`, `waits`
- Reports to the program: `events`, `listeners`, `telemetry`, `losses`, `failed_calls`
- The state that all these modules share: `endpoint`, `home`
"""
