"""Waiting for a condition."""

import time

# The default limit for a condition or a request, in seconds. It is long because tests share the host.
TIMEOUT = 90


def wait_for(condition, timeout=TIMEOUT, *, what=None, interval=None):
    """Calls `condition` until it returns a true value, and returns that value.

    A failed assertion or an `OSError` counts as false, and is raised after `timeout` seconds. `what` describes the
    condition in the error; a function is called only then. Without an `interval`, the pause between two calls is a
    tenth of the time waited so far, or the time of the last call if that is longer, from 10 to 500 ms.
    """
    started = time.monotonic()
    while True:
        elapsed = time.monotonic() - started
        try:
            value = condition()
            assert value, f"the condition is {value!r}"
            return value
        except (AssertionError, OSError) as error:
            if elapsed > timeout:
                description = what() if callable(what) else what or "the condition"
                raise AssertionError(f"not within {timeout} s: {description}: {error}") from error
        call_seconds = time.monotonic() - started - elapsed
        time.sleep(min(max(elapsed / 10, call_seconds, 0.01), 0.5) if interval is None else interval)
