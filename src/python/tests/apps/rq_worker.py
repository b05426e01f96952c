"""RQ's forking worker, without remote control. At its exit, RQ can wait a minute for the thread that listens for commands."""

import rq


class Worker(rq.Worker):
    def subscribe(self):
        pass
