"""Tests for 0.5.0 of its two servers. This file is never edited."""

from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.parametrize("app", ["posts_asgi:app", "posts_flask:app"])
def test_posts_are_flushed_and_rooms_take_more_types(roomcast_cluster, app):
    cluster = roomcast_cluster(2, app, cwd=HERE, timeout=60)
    ann = cluster.client(0, auth={"user": "Ann"})
    bob = cluster.client(1, auth={"user": "Bob"})

    assert bob.emit_with_ack("rejoin_several", ["attic", 7]) is True
    cluster.eventually(lambda: [ann.emit_with_ack("count", room) for room in ["attic", 7]] == [1, 1], "both rooms")
    ann.emit_with_ack("say_to_numbers", 7)
    assert [bob.next("said"), bob.next("said")] == ["decimal", "range"]

    assert ann.emit_with_ack("post", ("first", 60)) == "stored"
    assert bob.next("said") == "first"
    cluster.partition([0], [1])
    assert ann.emit_with_ack("post", ("second", 0.2)) == {"missing": ["s1"]}
