"""Writes the tables of measurements into the pages, each below its line `<!-- just figures: NAME -->`."""

import argparse
import re
from statistics import median

from records import FOLDER, Quantity, busy_room, conditions, rounded, summary

PAGES = [FOLDER.parent / "performance.md", FOLDER.parent.parent / "README.md"]
TABLE = re.compile(r"^(<!-- just figures: (.+) -->\n\n)(?:\|.*\n)*", re.MULTILINE)

# By the text of the first cell.
Rows = dict[str, Quantity]
# The first row is the header.
Table = list[list[str]]

BUSY_ROOMS = {
    "Node.js, one room of 900": busy_room("Node.js, one room of 900, plain"),
    "Node.js, one room of 900, with replay": busy_room("Node.js, one room of 900, replay clients"),
    "Node.js, one room of 900, with a stalled client": busy_room("Node.js, one room of 900, one stalled client"),
    "Node.js, 30 rooms of 30": busy_room("Node.js, 30 rooms of 30, plain"),
    "Python with uvicorn, one room of 300": busy_room("Python, uvicorn, one room of 300, plain"),
    "Python with uvicorn, one room of 300, with replay": busy_room("Python, uvicorn, one room of 300, replay clients"),
    "Python with gevent, one room of 300": busy_room("Python, gunicorn with gevent, one room of 300, plain"),
    "Rust, one room of 900": busy_room("Rust, one room of 900, plain"),
    "Rust, one room of 900, with replay": busy_room("Rust, one room of 900, replay clients"),
}
PLAIN_ROOMS = {label: room for label, room in BUSY_ROOMS.items() if re.search(r"one room of \d+, plain", room.case)}
MANY_CLIENTS = {
    "Node.js": "Node.js, 5000 clients per server",
    "Python with uvicorn": "Python, uvicorn, 500 clients per server",
    "Python with gevent": "Python, gunicorn with gevent, 500 clients per server",
    "Rust": "Rust, 5000 clients per server",
}
# The case, the prefix of its results, its low rate, and what it counts.
SMALL_ROOMS = {
    "Node.js": ("Node.js, WebSocket", "members on all servers, ", 300, "delivery"),
    "Node.js, long-polling": ("Node.js, long-polling", "members on all servers, ", 200, "delivery"),
    "Python with uvicorn": ("Python, uvicorn, WebSocket", "members on all workers, ", 100, "delivery"),
    "Rust, members on 2 of 10 servers": ("Rust, 10 servers, members on 2, WebSocket", "", 700, "publish"),
    "Rust, members on all 10 servers": ("Rust, 10 servers, members on 10, WebSocket", "", 700, "publish"),
}
FORWARDING = {"roomcast, all forwarded": "roomcast-detour"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fails if a page differs from the records, and writes nothing")
    is_check = parser.parse_args().check
    by_name = tables()
    for page in PAGES:
        before = page.read_text("utf-8")
        after = TABLE.sub(lambda found: found[1] + markdown(by_name.pop(found[2])), before)
        if not is_check:
            page.write_text(after, "utf-8")
        elif after != before:
            raise SystemExit(f"the tables of {page.name} differ from the records: run `just figures`")
    if by_name:
        raise SystemExit(f"no page has these tables: {', '.join(by_name)}")


def tables() -> dict[str, Table]:
    connects = many_clients("connect: CPU time per client (µs)")
    memory = many_clients("resident memory per client (KiB)")
    to_users = many_clients("message to a user: throughput (deliveries/s)")
    to_all = many_clients("broadcast: time until the last client has it (ms)")
    low_rate = small_rooms("{rate} messages/s: CPU time per {unit} (µs)")
    overview = {
        "Node.js, 30 busy rooms of 30 (messages/s)": BUSY_ROOMS["Node.js, 30 rooms of 30"],
        "Node.js, messages to single users (messages/s)": to_users["Node.js"],
        "Python, messages to single users (messages/s)": to_users["Python with uvicorn"],
        "Node.js, CPU time for a delivery in a quiet room (µs)": low_rate["Node.js"],
        "Node.js, CPU time for a connect (µs)": connects["Node.js"],
        "Node.js, memory for each client (KiB)": memory["Node.js"],
    }
    return {
        "overview": medians(overview),
        "conditions": [["condition", "value"], *map(list, conditions().items())],
        "busy rooms": against_redis("messages/s", BUSY_ROOMS),
        "latency": latencies(PLAIN_ROOMS),
        "sticky sessions": against_redis("messages/s", PLAIN_ROOMS, {"roomcast, sticky sessions": "roomcast-sticky"}),
        "to users": against_redis("messages/s to single users", to_users),
        "to all": against_redis("time until all clients have a broadcast (ms)", to_all),
        "connects": against_redis("CPU time for a connect (µs)", connects),
        "memory": against_redis("memory for each client (KiB)", memory),
        "full load": against_redis("CPU time at full load (µs)", small_rooms("full load: CPU time per {unit} (µs)"), FORWARDING),
        "low rate": against_redis("CPU time at a low rate (µs)", low_rate, FORWARDING),
        "low rate latency": against_redis("median latency (ms)", small_rooms("{rate} messages/s: median latency (ms)"), FORWARDING),
        "servers": against_redis("one server", servers()),
        "server to server": server_to_server(),
    }


def many_clients(result: str) -> Rows:
    return {label: Quantity("many-clients", case, result) for label, case in MANY_CLIENTS.items()}


def small_rooms(result: str) -> Rows:
    return {
        label: Quantity("clients", case, prefix + result.format(rate=rate, unit=unit))
        for label, (case, prefix, rate, unit) in SMALL_ROOMS.items()
    }


def servers() -> Rows:
    memory = "resident memory of a server (MiB)"
    rust = "Rust, 10 servers, members on 10, WebSocket"
    return {
        "Node.js: memory (MiB)": Quantity("clients", "Node.js, WebSocket", memory),
        "Python with uvicorn: memory (MiB)": Quantity("clients", "Python, uvicorn, WebSocket", memory),
        "Rust: memory (MiB)": Quantity("clients", rust, memory),
        "Rust: idle CPU use, with ten servers (% of a core)": Quantity("clients", rust, "CPU use of an idle server (% of a core)"),
    }


def against_redis(title: str, rows: Rows, more_systems: dict[str, str] | None = None) -> Table:
    more = more_systems or {}
    table = [[title, "roomcast", "Redis", "better", *more]]
    for label, quantity in rows.items():
        roomcast, redis, *others = (cell(quantity, system) for system in ["roomcast", quantity.best_redis(), *more.values()])
        table.append([label, roomcast, redis, winner(quantity), *others])
    return table


def medians(rows: Rows) -> Table:
    table = [["", "roomcast", "Redis", "better"]]
    for label, quantity in rows.items():
        values = [rounded(median(quantity.rounds(system))) for system in ["roomcast", quantity.best_redis()]]
        table.append([label, *values, winner(quantity)])
    return table


def latencies(rooms: Rows) -> Table:
    def latency(room: Quantity, system: str) -> str:
        results = ["median latency (ms)", "99th percentile latency (ms)", "rate (messages/s)"]
        middle, tail, rate = (rounded(median(room._replace(result=f"half load: {it}").rounds(system))) for it in results)
        return f"{middle} and {tail}, at {rate} messages/s"

    rows = [[label, latency(room, "roomcast"), latency(room, room.best_redis())] for label, room in rooms.items()]
    return [["median and 99th percentile (ms)", "roomcast", "Redis"], *rows]


def server_to_server() -> Table:
    systems = {"roomcast": "roomcast", "Redis": "redis", "Redis with TLS": "redis-tls", "NATS": "nats", "NATS with TLS": "nats-tls"}
    table = [["", *systems]]
    for size in ["256 bytes", "64 KiB"]:
        for result in ["messages/s", "median round trip (µs)"]:
            table.append([f"{size}: {result}", *(cell(Quantity("server-to-server", size, result), it) for it in systems.values())])
    return table


def cell(quantity: Quantity, system: str) -> str:
    return summary(quantity.rounds(system)) + (", with lost deliveries" if quantity.has_loss(system) else "")


def winner(quantity: Quantity) -> str:
    """A system wins if its worst round is better than the other system's best round."""
    roomcast, redis = quantity.rounds("roomcast"), quantity.rounds(quantity.best_redis())
    low, high = sorted([roomcast, redis], key=median)
    if max(low) >= min(high):
        return "unclear"
    name = "roomcast" if (high is roomcast) == quantity.is_rate else "Redis"
    return f"{name}, {rounded(median(high) / median(low), 2)} times"


def markdown(table: Table) -> str:
    header, *rows = (f"| {' | '.join(row)} |\n" for row in table)
    return "".join([header, "|---" * len(table[0]) + "|\n", *rows])


if __name__ == "__main__":
    main()
