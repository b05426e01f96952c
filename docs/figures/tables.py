"""Writes the tables of measurements into the pages, each below its line `<!-- just figures: NAME -->`."""

import argparse
import re
from statistics import median

from records import FOLDER, Quantity, conditions, rounded, summary

PAGES = [FOLDER.parent / "performance.md", FOLDER.parent / "design/costs.md", FOLDER.parent.parent / "README.md"]
TABLE = re.compile(r"^(<!-- just figures: (.+) -->\n\n)(?:\|.*\n)*", re.MULTILINE)

# By the text of the first cell.
Rows = dict[str, Quantity]
# The first row is the header.
Table = list[list[str]]

SECTIONS = {
    "busy-rooms": "busy rooms",
    "many-clients": "many clients",
    "cluster-size": "cluster size",
    "clients": "small rooms",
    "features": "features",
}
FEATURES = {
    "routing": ["direct request", "forwarded request", "direct message", "forwarded message"],
    "claim": ["free key", "free keys at once", "own key", "another's key"],
    "presence": ["broadcast", "join", "joins at once", "list"],
    "flush": ["emit", "emit and flush", "emit in a burst", "emit and flush in a burst"],
}
FEATURES_WITH_REDIS = {
    "list of 100": ("presence", "list, 1x"),
    "list of 1,000": ("presence", "list, 10x"),
    "`fetchSockets()` in a burst, 12 servers": ("calls", "fetchSockets in a burst"),
    "acknowledged emit in a burst, 12 servers": ("calls", "acknowledged emit in a burst"),
    "`serverSideEmitWithAck()` in a burst, 12 servers": ("calls", "server event in a burst"),
}
BUSY_ROOMS = {
    "Node.js, 900 members": "Node.js, one room of 900, {}",
    "Python, 300 members": "Python, uvicorn, one room of 300, {}",
    "Rust, 900 members": "Rust, one room of 900, {}, handlers without order",
    "Rust, 900 members, `ordered` handlers": "Rust, one room of 900, {}",
}
MANY_CLIENTS = {
    "Node.js": "Node.js, 2000 clients per server",
    "Python": "Python, uvicorn, 500 clients per server",
    "Rust": "Rust, 2000 clients per server",
}
SMALL_ROOMS = {
    "Node.js, 3 servers": ("Node.js, WebSocket", "members on all servers, 300 messages/s: CPU time per delivery (µs)"),
    "Python, 4 servers": ("Python, uvicorn, WebSocket", "members on all workers, 100 messages/s: CPU time per delivery (µs)"),
    "Rust, members on 2 of 10 servers": ("Rust, 10 servers, members on 2, WebSocket", "700 messages/s: CPU time per publish (µs)"),
    "Rust, members on all 10 servers": ("Rust, 10 servers, members on 10, WebSocket", "700 messages/s: CPU time per publish (µs)"),
}
CLUSTER_CLIENTS = 720
PACED_CONNECT = "paced connect: CPU time per client (µs)"
PACED_MESSAGE = "paced message to a user: CPU time per delivery (µs)"
CALLS = {
    "`fetchSockets()`": "paced fetchSockets: CPU time per call (µs)",
    "acknowledged emit": "paced acknowledged emit: CPU time per call (µs)",
}
NOT_STICKY = {"shared port": "roomcast-shared", "forwarded": "roomcast"}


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
    plain = busy_rooms("plain", "")
    busy = plain | busy_rooms("replay clients", ", with replay")
    cpu_time = {
        **many_clients("message to one user", PACED_MESSAGE),
        **many_clients("broadcast, for each client", "quiet broadcast: CPU time per delivery (µs)"),
        **many_clients("connect in a burst", "connect: CPU time per client (µs)"),
    }
    memory = {
        **many_clients("a whole server (MiB)", "resident memory of a server (MiB)"),
        **many_clients("each further client (KiB)", "retained memory per client (KiB)"),
    }
    costs = [("connect", PACED_CONNECT, 3), ("connect", PACED_CONNECT, 24), ("message to one user", PACED_MESSAGE, 24)]
    by_size = {
        f"{language}, {cost}, {servers} servers": cluster_size(language, servers, result)
        for language in ["Node.js", "Rust"]
        for cost, result, servers in costs
    }
    calls = {f"Node.js, {call}, 24 servers": cluster_size("Node.js", 24, result) for call, result in CALLS.items()}
    small_rooms = {label: Quantity("clients", case, result) for label, (case, result) in SMALL_ROOMS.items()}
    overview = {
        "Node.js, a busy room of 900 (messages/s)": plain["Node.js, 900 members"],
        "Python, a busy room of 300 (messages/s)": plain["Python, 300 members"],
        "Rust, a busy room of 900, plain handlers (messages/s)": busy["Rust, 900 members"],
        "Rust, the same with `ordered` handlers": busy["Rust, 900 members, `ordered` handlers"],
        "Node.js, CPU time for a message to one user (µs)": cpu_time["Node.js, message to one user"],
        "Node.js, CPU time for a connect (µs)": cpu_time["Node.js, connect in a burst"],
        "Node.js, a server's memory with 2,000 clients (MiB)": memory["Node.js, a whole server (MiB)"],
    }
    return {
        "overview": medians("three servers", overview),
        "conditions": conditions_by_section(),
        "busy rooms": against_redis("messages/s", busy, NOT_STICKY),
        "latency": latencies(plain),
        "many clients": against_redis("CPU time (µs)", cpu_time, NOT_STICKY),
        "small rooms": against_redis("CPU time (µs)", small_rooms),
        "memory": against_redis("memory", memory),
        "cluster size": against_redis("CPU time (µs)", by_size | calls),
        **features(),
    }


def conditions_by_section() -> Table:
    """Sections with the same conditions share a column."""
    columns: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for benchmark, section in SECTIONS.items():
        columns.setdefault(tuple(conditions(benchmark).items()), []).append(section)
    rows = [[row[0][0], *(value for _, value in row)] for row in zip(*columns, strict=True)]
    return [["sections", *(", ".join(sections) for sections in columns.values())], *rows]


def busy_rooms(variant: str, suffix: str) -> Rows:
    rate = "saturation: rate (messages/s)"
    return {label + suffix: Quantity("busy-rooms", room.format(variant), rate) for label, room in BUSY_ROOMS.items()}


def many_clients(label: str, result: str) -> Rows:
    return {f"{language}, {label}": Quantity("many-clients", case, result) for language, case in MANY_CLIENTS.items()}


def cluster_size(language: str, servers: int, result: str) -> Quantity:
    return Quantity("cluster-size", f"{language}, {servers} servers with {CLUSTER_CLIENTS // servers} clients each", result)


def features() -> dict[str, Table]:
    def sizes(language: str, feature: str, operation: str, quantity: str) -> str:
        system = "roomcast-missed" if feature == "flush" else "roomcast"
        results = (Quantity("features", f"{language}, {feature}", f"{operation}, {scale}x: {quantity}") for scale in (1, 10))
        return " / ".join(rounded(median(result.rounds(system)), 2) for result in results)

    columns = [(language, quantity) for quantity in ["CPU time", "latency"] for language in ["Node.js", "Python", "Rust"]]
    rows = [
        [f"{feature}: {operation}", *(sizes(language, feature, operation, f"{quantity} (µs)") for language, quantity in columns)]
        for feature, operations in FEATURES.items()
        for operation in operations
    ]
    with_redis = {
        label: Quantity("features", f"Node.js, {feature}", f"{operation}: CPU time (µs)")
        for label, (feature, operation) in FEATURES_WITH_REDIS.items()
    }
    return {
        "features": [["µs", *(f"{language}, {quantity}" for language, quantity in columns)], *rows],
        "features with Redis": against_redis("Node.js, CPU time (µs)", with_redis),
    }


def against_redis(title: str, rows: Rows, more_systems: dict[str, str] | None = None) -> Table:
    more = more_systems or {}
    table = [[title, "roomcast", "Redis", "better", *more]]
    for label, quantity in rows.items():
        roomcast, redis = cell(quantity, quantity.main_system), cell(quantity, quantity.best_redis())
        others = [rounded(median(quantity.rounds(system))) if quantity.applies_to(system) else "" for system in more.values()]
        table.append([label, roomcast, redis, winner(quantity), *others])
    return table


def medians(title: str, rows: Rows) -> Table:
    table = [[title, "roomcast", "Redis", "better"]]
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


def cell(quantity: Quantity, system: str) -> str:
    return summary(quantity.rounds(system)) + (", with lost deliveries" if quantity.has_loss(system) else "")


def winner(quantity: Quantity) -> str:
    """A system wins if its worst round is better than the other system's best round."""
    roomcast, redis = quantity.rounds(quantity.main_system), quantity.rounds(quantity.best_redis())
    low, high = sorted([roomcast, redis], key=median)
    if max(low) >= min(high):
        return "unclear"
    name = "roomcast" if (high is roomcast) == quantity.is_rate else "Redis"
    ratio = rounded(median(high) / median(low), 2)
    return "level" if ratio == "1.0" else f"{name}, {ratio} times"


def markdown(table: Table) -> str:
    header, *rows = (f"| {' | '.join(row)} |\n" for row in table)
    return "".join([header, "|---" * len(table[0]) + "|\n", *rows])


if __name__ == "__main__":
    main()
