"""Messages that travel in pieces. Read `sender`, then `receiver`."""
