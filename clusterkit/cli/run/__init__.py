"""The long-running processes behind ``start``, ``cache serve``, ``portal`` and ``agent``, and their configuration."""
