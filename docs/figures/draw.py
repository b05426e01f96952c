"""Draws the charts of the README and of `performance.md` from the records in this folder."""

from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from records import CLUSTER_SIZES, CLUSTERS, FOLDER, PACED_CONNECT, PACED_MESSAGE, Quantity, busy_room, cluster_size, summary

CASES = {
    "Node.js\n900 members": busy_room("Node.js, one room of 900, plain"),
    "Python\n300 members": busy_room("Python, uvicorn, one room of 300, plain"),
    "Rust\n900 members": busy_room("Rust, one room of 900, plain"),
}
BAR_HEIGHT = 0.36
ROOMCAST_COLOUR = "#6ea3f5"
REDIS_COLOUR = "#c8501e"
# The label, colour and marker of each system.
LINES = {
    "roomcast-sticky": ("roomcast", ROOMCAST_COLOUR, "o"),
    "redis": ("Redis", REDIS_COLOUR, "s"),
    "redis-sharded": ("sharded Redis", "#555555", "^"),
}
COSTS = {"a connect (µs)": PACED_CONNECT, "a message to one user (µs)": PACED_MESSAGE}


def main() -> None:
    # With a fixed salt and no date, the same records give the same file. The opaque background keeps it legible on dark pages.
    with matplotlib.rc_context({"svg.hashsalt": "roomcast"}):
        for name, figure in {"busy-rooms": draw_busy_rooms(), "cluster-size": draw_cluster_sizes()}.items():
            figure.savefig(FOLDER / f"{name}.svg", facecolor="white", bbox_inches="tight", pad_inches=0.2, metadata={"Date": None})


def draw_busy_rooms() -> Figure:
    roomcast = [case.rounds(case.main_system) for case in CASES.values()]
    redis = [case.rounds(case.best_redis()) for case in CASES.values()]
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.add_subplot()
    draw_bars(axes, roomcast, "roomcast", ROOMCAST_COLOUR, -BAR_HEIGHT / 2)
    draw_bars(axes, redis, "Redis", REDIS_COLOUR, BAR_HEIGHT / 2)
    axes.set_title("One busy room with default clients, at saturation", loc="left", fontweight="bold")
    axes.set_xlabel(
        "Messages/s: median and range of the rounds. Three servers and the broker share one core.\nBoth systems have sticky sessions."
    )
    axes.set_xlim(0, 1.5 * max(map(max, roomcast + redis)))
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_yticks(range(len(CASES)), list(CASES))
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
    return figure


def draw_cluster_sizes() -> Figure:
    figure = Figure(figsize=(8, 5), layout="constrained")
    grid = figure.subplots(len(COSTS), len(CLUSTERS), sharex=True)
    for row, (cost, result) in zip(grid, COSTS.items(), strict=True):
        row[0].set_ylabel(cost)
        for axes, language in zip(row, CLUSTERS, strict=True):
            draw_lines(axes, [cluster_size(language, size, result) for size in CLUSTER_SIZES])
    for axes, language in zip(grid[0], CLUSTERS, strict=True):
        axes.set_title(language)
    grid[0][0].legend(frameon=False)
    figure.suptitle("CPU time of all servers and the broker, by cluster size", x=0.01, ha="left", fontweight="bold")
    figure.supxlabel("Servers, all with sticky sessions. Median and range of the rounds; lower is better.", fontsize="medium")
    return figure


def draw_lines(axes: Axes, by_size: list[Quantity]) -> None:
    for system, (label, colour, marker) in LINES.items():
        if by_size[0].applies_to(system):
            rows = [quantity.rounds(system) for quantity in by_size]
            medians = [median(row) for row in rows]
            axes.errorbar(CLUSTER_SIZES, medians, ranges(rows), label=label, color=colour, marker=marker, elinewidth=1)
    axes.set_xticks(CLUSTER_SIZES)
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.spines[["top", "right"]].set_visible(False)


def draw_bars(axes: Axes, rows: list[list[float]], label: str, colour: str, offset: float) -> None:
    places = [index + offset for index in range(len(rows))]
    bars = axes.barh(places, [median(row) for row in rows], BAR_HEIGHT, xerr=ranges(rows), error_kw={"lw": 1}, color=colour)
    axes.bar_label(bars, [f"{label}: {summary(row)}" for row in rows], padding=5)


def ranges(rows: list[list[float]]) -> list[list[float]]:
    """The distances from each median to its lowest and its highest round."""
    return [[median(row) - min(row) for row in rows], [max(row) - median(row) for row in rows]]


if __name__ == "__main__":
    main()
