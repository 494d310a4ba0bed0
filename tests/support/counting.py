"""Counts what the nodes of a simulation do, for tests that limit work instead of time."""

from collections import Counter


class Work(Counter):
    """Counts the calls of methods under labels."""

    def count(self, monkeypatch, owner, method, labels):
        """Count each call of a method under the labels that a function returns for its arguments."""
        original = getattr(owner, method)

        def counted(instance, *arguments, **options):
            self.update(labels(*arguments))
            return original(instance, *arguments, **options)

        monkeypatch.setattr(owner, method, counted)
