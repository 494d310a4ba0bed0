"""Which member runs a key, and how a key passes from one member to the next. Read `owners` first."""
