// Seeds for an EC2 autoscaling group: `const node = new Node({ seeds })`, and `await node.ready()` before the server listens.
//
// Install @aws-sdk/client-ec2, and set AUTOSCALING_GROUP, AWS_REGION, ROOMCAST_SECRET and ROOMCAST_LISTEN=0.0.0.0:7946.
// The instance role needs the action ec2:DescribeInstances, on the resource "*".
// The security group must allow this UDP port from itself.

import { EC2Client, paginateDescribeInstances } from "@aws-sdk/client-ec2";

const GROUP = process.env.AUTOSCALING_GROUP;
const PORT = 7946;
if (!GROUP) throw new Error("set AUTOSCALING_GROUP");

// roomcast repeats a failed call, and keeps the last list until then.
const client = new EC2Client({ maxAttempts: 2 });

export async function seeds() {
  const Filters = [
    { Name: "tag:aws:autoscaling:groupName", Values: [GROUP] },
    // Instances that start together must find each other before they pass a health check.
    { Name: "instance-state-name", Values: ["pending", "running"] },
  ];
  const options = { abortSignal: AbortSignal.timeout(20_000) };
  const found = [];
  for await (const { Reservations = [] } of paginateDescribeInstances({ client }, { Filters }, options)) {
    for (const { PrivateIpAddress } of Reservations.flatMap((it) => it.Instances ?? [])) {
      if (PrivateIpAddress) found.push(`${PrivateIpAddress}:${PORT}`);
    }
  }
  return found;
}
