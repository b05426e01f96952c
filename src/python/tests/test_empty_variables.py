"""An empty variable counts as unset."""

import os
import sys

from harness import cluster_name, python
from roomcast.testing._launch import Launch


def test_jobs_share_an_emitter_whether_a_variable_is_empty_or_unset():
    source = f"""
import os, roomcast
def emitter():
    manager = roomcast.Manager(write_only=True, cluster="{cluster_name("empty")}", auto_flush=False)
    manager.emit("said")
    return manager
first = emitter()
os.environ["ROOMCAST_SEEDS"] = ""
second = emitter()
print("emitters:", len(roomcast._emitters._pool.emitters))
os._exit(0)
"""
    job = python("-c", source)
    job.wait()
    assert "emitters: 1" in job.output


def test_the_test_cluster_does_not_search_the_working_directory_for_an_empty_path(monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert Launch("app:app", None, {}).env({})["PATH"].split(os.pathsep) == [os.path.dirname(sys.executable), *os.defpath.split(os.pathsep)]
