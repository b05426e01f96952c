"""Draws the README's chart from the output of `just bench-busy-rooms --record FILE`. Other cases and systems are ignored."""

import argparse
import json
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure


class Case(NamedTuple):
    name: str
    label: str
    redis: str


CASES = [
    Case("Node.js, one room of 900, plain", "Node.js\n900 members", "redis-sharded"),
    Case("Python, uvicorn, one room of 300, plain", "Python\n300 members", "redis"),
    Case("Rust, one room of 900, plain", "Rust\n900 members", "redis"),
]
ROW = "saturation: rate (messages/s)"
BAR_HEIGHT = 0.36

# The rate in each round, by case and system.
Rates = dict[tuple[str, str], list[float]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("records", type=Path)
    parser.add_argument("picture", type=Path)
    arguments = parser.parse_args()
    try:
        rates = read(arguments.records)
    except (OSError, ValueError) as error:
        parser.error(f"cannot use {arguments.records}: {error}")
    # With a fixed salt and no date, the same records give the same file. The opaque background keeps it legible on dark pages.
    with matplotlib.rc_context({"svg.hashsalt": "roomcast"}):
        draw(rates).savefig(arguments.picture, facecolor="white", bbox_inches="tight", pad_inches=0.2, metadata={"Date": None})


def read(records: Path) -> Rates:
    wanted = [(case.name, system) for case in CASES for system in ("roomcast", case.redis)]
    rates: Rates = defaultdict(list)
    for number, line in enumerate(records.read_text("utf-8").splitlines(), 1):
        try:
            record = json.loads(line)
            key = record["case"], record["system"]
            if key in wanted:
                rates[key].append(float(record["results"][ROW]))
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"line {number} is not the record of a successful round at saturation") from error
    for case in CASES:
        if ((case.name, "roomcast") in rates) != ((case.name, case.redis) in rates):
            raise ValueError(f'"{case.name}" needs rounds of both roomcast and {case.redis}')
    if not rates:
        raise ValueError("it has none of the chart's cases")
    return rates


def draw(rates: Rates) -> Figure:
    cases = [case for case in CASES if (case.name, "roomcast") in rates]
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    axes = figure.add_subplot()
    draw_bars(axes, [rates[case.name, "roomcast"] for case in cases], "roomcast", "#6ea3f5", -BAR_HEIGHT / 2)
    draw_bars(axes, [rates[case.name, case.redis] for case in cases], "Redis", "#c8501e", BAR_HEIGHT / 2)
    axes.set_title("One busy room with default clients, at saturation", loc="left", fontweight="bold")
    axes.set_xlabel(
        "Messages/s: median and range of the rounds. Three servers and the broker share one core.\n"
        "roomcast is behind a random load balancer, and Redis has sticky sessions."
    )
    axes.set_xlim(0, 1.5 * max(map(max, rates.values())))
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_yticks(range(len(cases)), [case.label for case in cases])
    axes.invert_yaxis()
    axes.spines[["top", "right"]].set_visible(False)
    return figure


def draw_bars(axes: Axes, rows: list[list[float]], label: str, colour: str, offset: float) -> None:
    places = [index + offset for index in range(len(rows))]
    ranges = [[median(row) - min(row) for row in rows], [max(row) - median(row) for row in rows]]
    bars = axes.barh(places, [median(row) for row in rows], BAR_HEIGHT, xerr=ranges, error_kw={"lw": 1}, color=colour)
    axes.bar_label(bars, [f"{label}: {rounded(median(row))} ({rounded(min(row))} to {rounded(max(row))})" for row in rows], padding=5)


def rounded(rate: float) -> str:
    """Three significant digits, with halves rounded up, as in the benchmark's tables."""
    unit = 10 ** max(len(str(int(rate))) - 3, 0)
    return f"{int(rate / unit + 0.5) * unit:,}"


if __name__ == "__main__":
    main()
