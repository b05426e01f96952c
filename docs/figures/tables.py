"""Writes the tables of measurements into the pages, each below its line `<!-- just figures: NAME -->`."""

import argparse
import re
from statistics import median

from records import (
    CLUSTER_SIZES,
    CLUSTERS,
    FOLDER,
    PACED_CONNECT,
    PACED_MESSAGE,
    REDIS_SYSTEMS,
    Quantity,
    busy_room,
    cluster_size,
    conditions,
    rounded,
    summary,
)

PAGES = [FOLDER.parent / "performance.md", FOLDER.parent.parent / "README.md"]
TABLE = re.compile(r"^(<!-- just figures: (.+) -->\n\n)(?:\|.*\n)*", re.MULTILINE)

# By the text of the first cell.
Rows = dict[str, Quantity]
# The first row is the header.
Table = list[list[str]]

SECTIONS = {
    "busy-rooms": "busy rooms",
    "busy-variants": "other busy rooms",
    "many-clients": "many clients",
    "cluster-size": "cluster size",
    "clients": "small rooms",
    "server-to-server": "server to server",
}
BUSY_ROOMS = {
    "Node.js, one room of 900": busy_room("Node.js, one room of 900, plain"),
    "Python with uvicorn, one room of 300": busy_room("Python, uvicorn, one room of 300, plain"),
    "Rust, one room of 900": busy_room("Rust, one room of 900, plain"),
}
BUSY_VARIANTS = {
    "Node.js, one room of 900, with replay": "Node.js, one room of 900, replay clients",
    "Node.js, one room of 900, with a stalled client": "Node.js, one room of 900, one stalled client",
    "Node.js, 30 rooms of 30": "Node.js, 30 rooms of 30, plain",
    "Python with uvicorn, one room of 300, with replay": "Python, uvicorn, one room of 300, replay clients",
    "Python with gevent, one room of 300": "Python, gunicorn with gevent, one room of 300, plain",
    "Rust, one room of 900, with replay": "Rust, one room of 900, replay clients",
}
MANY_CLIENTS = {
    "Node.js": "Node.js, 2000 clients per server",
    "Python with uvicorn": "Python, uvicorn, 500 clients per server",
    "Rust": "Rust, 2000 clients per server",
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
NOT_STICKY = {"roomcast, shared port": "roomcast-shared", "roomcast, forwarded": "roomcast"}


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
    memory = many_clients("retained memory per client (KiB)")
    resident_memory = many_clients("resident memory per client (KiB)")
    to_a_user = many_clients(PACED_MESSAGE)
    to_a_user_latency = many_clients("paced message to a user: median latency (ms)")
    quiet_broadcast = many_clients("quiet broadcast: CPU time per delivery (µs)")
    to_users = many_clients("message to a user: throughput (deliveries/s)")
    to_all = many_clients("broadcast: time until the last client has it (ms)")
    low_rate = small_rooms("{rate} messages/s: CPU time per {unit} (µs)")
    overview = {
        "Node.js, a busy room of 900 (messages/s)": BUSY_ROOMS["Node.js, one room of 900"],
        "Node.js, CPU time for a message to one user (µs)": to_a_user["Node.js"],
        "Python, CPU time for a message to one user (µs)": to_a_user["Python with uvicorn"],
        "Node.js, CPU time for a connect with 3 servers (µs)": cluster_size("Node.js", 3, PACED_CONNECT),
        "Node.js, the same with 24 servers (µs)": cluster_size("Node.js", 24, PACED_CONNECT),
        "Node.js, retained memory for each client (KiB)": memory["Node.js"],
        "Node.js, resident memory for each client (KiB)": resident_memory["Node.js"],
    }
    return {
        "overview": medians(overview),
        "conditions": conditions_by_section(),
        "busy rooms": against_redis("messages/s", BUSY_ROOMS, NOT_STICKY),
        "latency": latencies(BUSY_ROOMS),
        "busy variants": against_redis("messages/s", {label: busy_room(case, "busy-variants") for label, case in BUSY_VARIANTS.items()}),
        "to a user": against_redis("CPU time for a message to one user (µs)", to_a_user, NOT_STICKY),
        "to a user latency": against_redis("its median latency (ms)", to_a_user_latency, NOT_STICKY),
        "to users": against_redis("messages/s to single users", to_users, NOT_STICKY),
        "quiet broadcast": against_redis("CPU time for a quiet broadcast, for each client (µs)", quiet_broadcast, NOT_STICKY),
        "to all": against_redis("time until all clients have a broadcast (ms)", to_all, NOT_STICKY),
        "connects": against_redis("CPU time for a connect (µs)", connects, NOT_STICKY),
        "connects by size": by_cluster_size("CPU time for a connect (µs)", PACED_CONNECT),
        "messages by size": by_cluster_size("CPU time for a message to one user (µs)", PACED_MESSAGE),
        "memory": against_redis("retained memory for each client (KiB)", memory, NOT_STICKY),
        "resident memory": against_redis("resident memory for each client (KiB)", resident_memory, NOT_STICKY),
        "full load": against_redis("CPU time at full load (µs)", small_rooms("full load: CPU time per {unit} (µs)"), FORWARDING),
        "low rate": against_redis("CPU time at a low rate (µs)", low_rate, FORWARDING),
        "low rate latency": against_redis("median latency (ms)", small_rooms("{rate} messages/s: median latency (ms)"), FORWARDING),
        "servers": against_redis("one server", servers()),
        "server to server": server_to_server(),
    }


def conditions_by_section() -> Table:
    """Sections with the same conditions share a column."""
    columns: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for benchmark, section in SECTIONS.items():
        columns.setdefault(tuple(conditions(benchmark).items()), []).append(section)
    rows = [[row[0][0], *(value for _, value in row)] for row in zip(*columns, strict=True)]
    return [["sections", *(", ".join(sections) for sections in columns.values())], *rows]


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
        roomcast, redis, *others = (cell(quantity, system) for system in [quantity.main_system, quantity.best_redis(), *more.values()])
        table.append([label, roomcast, redis, winner(quantity), *others])
    return table


def by_cluster_size(title: str, result: str) -> Table:
    table = [[title, "roomcast", "Redis", "sharded Redis", "better"]]
    for language in CLUSTERS:
        for size in CLUSTER_SIZES:
            quantity = cluster_size(language, size, result)
            cells = [cell(quantity, system) for system in [quantity.main_system, *REDIS_SYSTEMS]]
            table.append([f"{language}, {size} servers", *cells, winner(quantity)])
    return table


def medians(rows: Rows) -> Table:
    table = [["", "roomcast", "Redis", "better"]]
    for label, quantity in rows.items():
        values = [rounded(median(quantity.rounds(system))) for system in [quantity.main_system, quantity.best_redis()]]
        table.append([label, *values, winner(quantity)])
    return table


def latencies(rooms: Rows) -> Table:
    def latency(room: Quantity, system: str) -> str:
        results = ["median latency (ms)", "99th percentile latency (ms)", "rate (messages/s)"]
        middle, tail, rate = (rounded(median(room._replace(result=f"half load: {it}").rounds(system))) for it in results)
        return f"{middle} and {tail}, at {rate} messages/s"

    rows = [[label, latency(room, room.main_system), latency(room, room.best_redis())] for label, room in rooms.items()]
    return [["median and 99th percentile (ms)", "roomcast", "Redis"], *rows]


def server_to_server() -> Table:
    systems = {"roomcast": "roomcast", "Redis": "redis", "Redis with TLS": "redis-tls", "NATS": "nats", "NATS with TLS": "nats-tls"}
    table = [["", *systems]]
    for size in ["256 bytes", "64 KiB"]:
        for result in ["messages/s", "median round trip (µs)"]:
            table.append([f"{size}: {result}", *(cell(Quantity("server-to-server", size, result), it) for it in systems.values())])
    return table


def cell(quantity: Quantity, system: str) -> str:
    if not quantity.applies_to(system):
        return "n/a"
    return summary(quantity.rounds(system)) + (", with lost deliveries" if quantity.has_loss(system) else "")


def winner(quantity: Quantity) -> str:
    """A system wins if its worst round is better than the other system's best round."""
    roomcast, redis = quantity.rounds(quantity.main_system), quantity.rounds(quantity.best_redis())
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
