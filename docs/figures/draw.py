"""Draws the README's chart from the records in this folder."""

from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from records import FOLDER, busy_room, summary

CASES = {
    "Node.js\n900 members": busy_room("Node.js, one room of 900, plain"),
    "Python\n300 members": busy_room("Python, uvicorn, one room of 300, plain"),
    "Rust\n900 members": busy_room("Rust, one room of 900, plain"),
}
BAR_HEIGHT = 0.36


def main() -> None:
    # With a fixed salt and no date, the same records give the same file. The opaque background keeps it legible on dark pages.
    with matplotlib.rc_context({"svg.hashsalt": "roomcast"}):
        draw().savefig(FOLDER / "busy-rooms.svg", facecolor="white", bbox_inches="tight", pad_inches=0.2, metadata={"Date": None})


def draw() -> Figure:
    roomcast = [case.rounds("roomcast") for case in CASES.values()]
    redis = [case.rounds(case.best_redis()) for case in CASES.values()]
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.add_subplot()
    draw_bars(axes, roomcast, "roomcast", "#6ea3f5", -BAR_HEIGHT / 2)
    draw_bars(axes, redis, "Redis", "#c8501e", BAR_HEIGHT / 2)
    axes.set_title("One busy room with default clients, at saturation", loc="left", fontweight="bold")
    axes.set_xlabel(
        "Messages/s: median and range of the rounds. Three servers and the broker share one core.\n"
        "roomcast is behind a random load balancer, and Redis has sticky sessions."
    )
    axes.set_xlim(0, 1.5 * max(map(max, roomcast + redis)))
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_yticks(range(len(CASES)), list(CASES))
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
    return figure


def draw_bars(axes: Axes, rows: list[list[float]], label: str, colour: str, offset: float) -> None:
    places = [index + offset for index in range(len(rows))]
    ranges = [[median(row) - min(row) for row in rows], [max(row) - median(row) for row in rows]]
    bars = axes.barh(places, [median(row) for row in rows], BAR_HEIGHT, xerr=ranges, error_kw={"lw": 1}, color=colour)
    axes.bar_label(bars, [f"{label}: {summary(row)}" for row in rows], padding=5)


if __name__ == "__main__":
    main()
