"""Seeds for an ECS service: `roomcast.AsyncManager(seeds=seeds)`, or `roomcast.Manager(seeds=seeds)`.

Install boto3, and set ECS_CLUSTER, ECS_SERVICE, AWS_DEFAULT_REGION, ROOMCAST_SECRET, ROOMCAST_CONTAINER=true and
ROOMCAST_LISTEN=0.0.0.0:7946-7953. The tasks need the network mode awsvpc, as on Fargate.
The task role, not the execution role, needs the actions ecs:ListTasks and ecs:DescribeTasks.
The security group must allow these UDP ports from itself.
"""

import os

import boto3
from botocore.config import Config

CLUSTER = os.environ["ECS_CLUSTER"]
SERVICE = os.environ["ECS_SERVICE"]
PORTS = "7946-7953"

# roomcast repeats a failed call, and keeps the last list until then.
ecs = boto3.client("ecs", config=Config(connect_timeout=3, read_timeout=10, retries={"total_max_attempts": 2}))


def seeds() -> list[str]:
    # This includes tasks that are still starting, which must find each other before they pass a health check.
    pages = ecs.get_paginator("list_tasks").paginate(cluster=CLUSTER, serviceName=SERVICE, desiredStatus="RUNNING")
    arns = [arn for page in pages for arn in page["taskArns"]]
    return [
        f"{detail['value']}:{PORTS}"
        for first in range(0, len(arns), 100)  # DescribeTasks takes at most 100 tasks
        for task in ecs.describe_tasks(cluster=CLUSTER, tasks=arns[first : first + 100])["tasks"]
        for attachment in task.get("attachments", [])
        for detail in attachment.get("details", [])
        if detail["name"] == "privateIPv4Address"  # a new task has no address yet
    ]
