"""Vector clocks, dotted versions and a hybrid clock. They work without a node or an event loop."""
