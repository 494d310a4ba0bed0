"""The actor of one key, from loading its state until it stops. Read `activation` first."""
