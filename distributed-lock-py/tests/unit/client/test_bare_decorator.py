"""A bare `@client.lock` or `@client.locks` raises, instead of skipping the function."""

import pytest

from lock_manager import LockClient, blocking


@pytest.mark.parametrize("client_class", [LockClient, blocking.LockClient])
@pytest.mark.parametrize("method", ["lock", "locks"])
@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((), {}), (("ops",), {}), ((print, 1), {}), ((), {"to": "ops"}), ((), {"function": print})],
)
def test_call_says_that_the_lock_needs_a_name(client_class, method, args, kwargs):
    @getattr(client_class("127.0.0.1:8000"), method)
    def send(*args, **kwargs):
        pytest.fail("the function ran without a lock")

    with pytest.raises(TypeError, match="a lock needs a name"):
        send(*args, **kwargs)
