"""Seeds for an EC2 autoscaling group: `roomcast.AsyncManager(seeds=seeds)`, or `roomcast.Manager(seeds=seeds)`.

Install boto3, and set AUTOSCALING_GROUP, AWS_DEFAULT_REGION, ROOMCAST_SECRET and ROOMCAST_LISTEN=0.0.0.0:7946-7953.
The instance role needs the action ec2:DescribeInstances, on the resource "*".
The security group must allow these UDP ports from itself.
"""

import os

import boto3
from botocore.config import Config

GROUP = os.environ["AUTOSCALING_GROUP"]
PORTS = "7946-7953"

# roomcast repeats a failed call, and keeps the last list until then.
ec2 = boto3.client("ec2", config=Config(connect_timeout=3, read_timeout=10, retries={"total_max_attempts": 2}))


def seeds() -> list[str]:
    filters = [
        {"Name": "tag:aws:autoscaling:groupName", "Values": [GROUP]},
        # Instances that start together must find each other before they pass a health check.
        {"Name": "instance-state-name", "Values": ["pending", "running"]},
    ]
    return [
        f"{instance['PrivateIpAddress']}:{PORTS}"
        for page in ec2.get_paginator("describe_instances").paginate(Filters=filters)
        for reservation in page["Reservations"]
        for instance in reservation["Instances"]
        if "PrivateIpAddress" in instance
    ]
