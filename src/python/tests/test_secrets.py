"""No error quotes a secret that was passed as the wrong argument."""

import pytest
import roomcast

SECRET = "5f" * 32


@pytest.mark.parametrize("name", ["memory_bytes", "callback_timeout", "serializer", "cluster", "id", "listen", "seeds"])
def test_an_error_hides_a_misplaced_secret(name: str) -> None:
    options = {"write_only": True, "secret": SECRET, "seeds": ["127.0.0.1:9"], name: SECRET}
    with pytest.raises((ValueError, TypeError, roomcast.Error)) as raised:
        roomcast.Manager(**options).start()
    assert SECRET[:16] not in str(raised.value)
