"""Reads the measurements in this folder, which the benchmarks write with `--record`."""

import json
from functools import cache
from math import floor, log10
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

FOLDER = Path(__file__).parent
REDIS_SYSTEMS = ("redis", "redis-sharded")


class Quantity(NamedTuple):
    """One result of one case of a benchmark."""

    benchmark: str
    case: str
    result: str

    @property
    def is_rate(self) -> bool:
        """Whether more is better. All other results are costs."""
        return self.result.removesuffix(")").endswith("/s")

    @property
    def main_system(self) -> str:
        """The system that is compared with Redis. Where default clients meet a load balancer, both have sticky sessions."""
        return "roomcast-sticky" if self.benchmark in ("busy-rooms", "many-clients", "cluster-size") else "roomcast"

    def applies_to(self, system: str) -> bool:
        """Rust has no workers that share a port."""
        return system != "roomcast-shared" or not self.case.startswith("Rust")

    def rounds(self, system: str) -> list[float]:
        """The value in each round. A missing or failed round is an error, because the other rounds would flatter the system."""
        records = self._records(system)
        values = [record["results"][self.result] for record in records if self.result in record.get("results", {})]
        expected = int(conditions(self.benchmark)["rounds"])
        if not len(values) == len(records) == expected:
            raise SystemExit(f"{self}: {system} has {len(values)} results in {len(records)} rounds, instead of {expected}")
        return values

    def best_redis(self) -> str:
        measured = [system for system in REDIS_SYSTEMS if self._records(system)] or ["redis"]
        return (max if self.is_rate else min)(measured, key=lambda system: median(self.rounds(system)))

    def has_loss(self, system: str) -> bool:
        return any(record["results"].get("lost deliveries, in all steps") for record in self._records(system))

    def _records(self, system: str) -> list[dict[str, Any]]:
        return [record for record in _read(self.benchmark) if (record["case"], record["system"]) == (self.case, system)]


def conditions(benchmark: str) -> dict[str, str]:
    return dict(line.split("\t") for line in _lines(f"{benchmark}.tsv"))


def summary(rounds: list[float]) -> str:
    return f"{rounded(median(rounds))} ({rounded(min(rounds))} to {rounded(max(rounds))})"


def rounded(value: float, digits: int = 3) -> str:
    """Keeps this many significant digits, and at most two decimals."""
    decimals = min(digits - 1 - floor(log10(max(abs(value), 0.1))), 2)
    return f"{round(value, decimals):,.{max(decimals, 0)}f}"


@cache
def _read(benchmark: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in _lines(f"{benchmark}.jsonl")]


def _lines(name: str) -> list[str]:
    return (FOLDER / name).read_text("utf-8").splitlines()
