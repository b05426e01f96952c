"""The simulated machines of a test.

Servers that advertise one IP address are in one failure domain, so each host has its own loopback
address.
"""

import dataclasses
import errno
import socket
import unicodedata
from collections.abc import Sequence

from ._waiting import ClusterError

__tracebackhide__ = True
DOMAIN_VARIABLE = "ROOMCAST_FAILURE_DOMAIN"
# The addresses are 127.0.0.2 to 127.0.0.254.
MAX_HOSTS = 253
# The limit for a failure domain.
MAX_NAME_BYTES = 253


@dataclasses.dataclass(frozen=True)
class Host:
    name: str
    ip: str


class Hosts:
    def __init__(self, names: Sequence[str], count: int) -> None:
        expected = (
            f"invalid argument hosts: expected a list with a name for each of the {count} servers, "
            f"not {names!r}"
        )
        if isinstance(names, str) or not isinstance(names, Sequence):
            raise TypeError(expected)
        if len(names) != count:
            raise ValueError(expected)
        self.by_server: list[Host] = []
        self._by_name: dict[str, Host] = {}
        for name in names:
            self.place(name)

    def place(self, name: str) -> None:
        """Puts the next server on this host, which may be new."""
        _check_name(name)
        if name not in self._by_name:
            if len(self._by_name) == MAX_HOSTS:
                raise ValueError(
                    f"a cluster has at most {MAX_HOSTS} hosts: use one of the existing names"
                )
            host = Host(name, f"127.0.0.{len(self._by_name) + 2}")
            _check_address(host)
            self._by_name[name] = host
        self.by_server.append(self._by_name[name])

    def find(self, name: str) -> Host:
        _check_name(name)
        if name not in self._by_name:
            raise ValueError(f"there is no host {name!r}: expected one of {list(self._by_name)}")
        return self._by_name[name]


def _check_name(name: object) -> None:
    if (
        not isinstance(name, str)
        or any(unicodedata.category(character) in ("Cc", "Cs") for character in name)
        or not 1 <= len(name.encode()) <= MAX_NAME_BYTES
    ):
        raise ValueError(
            f"invalid host {name!r}: expected a name of 1 to {MAX_NAME_BYTES} bytes, without "
            "control characters"
        )


def _check_address(host: Host) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host.ip, 0))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            raise ClusterError(
                f"the host {host.name!r} needs the loopback address {host.ip}, which this system "
                "lacks: add one for each host, on macOS with "
                f"`sudo ifconfig lo0 alias {host.ip} up`"
            ) from error
