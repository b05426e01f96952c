"""A Celery application whose broker is in BROKER."""

import os

import job
from celery import Celery

app = Celery(broker=os.environ["BROKER"])
emit = app.task(job.emit, name="emit")
