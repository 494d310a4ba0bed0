"""The real Sentry SDK, with a transport that keeps its events in memory."""

import json
import logging
from contextlib import contextmanager

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.scope import use_isolation_scope, use_scope
from sentry_sdk.transport import Transport

from clusterkit.core.wire.proof import prepare_cookies


class Events(list):
    """The error events. ``envelopes`` has everything that was sent, including spans."""

    def __init__(self):
        super().__init__()
        self.envelopes = []


@contextmanager
def sentry(*integrations, **options):
    """Report as docs/operations/tracing.md says. The default integrations would patch libraries for all later tests."""
    events = Events()

    class Capture(Transport):
        def capture_envelope(self, envelope):
            events.envelopes.append(envelope)
            if (event := envelope.get_event()) is not None:
                events.append(event)

    logs = LoggingIntegration(event_level=logging.ERROR)
    options |= {"transport": Capture, "integrations": [logs, *integrations], "default_integrations": False}
    with use_isolation_scope(sentry_sdk.Scope()), use_scope(sentry_sdk.Scope()):
        sentry_sdk.init("http://key@127.0.0.1/1", **options)
        try:
            yield events
        finally:
            sentry_sdk.get_client().close()
            sentry_sdk.get_global_scope().set_client(None)


def breadcrumbs(event):
    return [crumb["message"] for crumb in event.get("breadcrumbs", {}).get("values", [])]


def forms_of_cookie(cookie):
    """Return a cookie, and its key as an error tracker would print it. The key is all that an intruder needs."""
    return [cookie, *(json.dumps(repr(bytes(key))[2:14])[1:-1] for key in prepare_cookies(cookie))]


def leaks(events, secrets):
    """Return the places in some events that contain a secret. The variables of the tests' own frames do not count."""
    found = set()
    for event in json.loads(json.dumps(events, default=str)):
        for stack in (*event.get("exception", {}).get("values", ()), *event.get("threads", {}).get("values", ())):
            for frame in stack.pop("stacktrace", {}).get("frames", ()):
                if not str(frame["module"]).startswith(("tests.", "_pytest.", "pytest", "pluggy")):
                    for name, value in frame.get("vars", {}).items():
                        if any(secret in json.dumps(value) for secret in secrets):
                            found.add(f"{frame['module']}.{frame['function']}: {name}")
        found |= {part for part, value in event.items() if any(secret in json.dumps(value) for secret in secrets)}
    return sorted(found)
