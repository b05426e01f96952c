// Seeds for an ECS service: `const node = new Node({ seeds })`.
//
// Install @aws-sdk/client-ecs, and set ECS_CLUSTER, ECS_SERVICE, AWS_REGION, ROOMCAST_SECRET, ROOMCAST_CONTAINER=true and
// ROOMCAST_LISTEN=0.0.0.0:7946. The tasks need the network mode awsvpc, as on Fargate.
// The task role, not the execution role, needs the actions ecs:ListTasks and ecs:DescribeTasks.
// The security group must allow this UDP port from itself.

import { DescribeTasksCommand, ECSClient, paginateListTasks } from "@aws-sdk/client-ecs";

const { ECS_CLUSTER: cluster, ECS_SERVICE: serviceName } = process.env;
const PORT = 7946;
if (!cluster || !serviceName) throw new Error("set ECS_CLUSTER and ECS_SERVICE");

// roomcast repeats a failed call, and keeps the last list until then.
const client = new ECSClient({ maxAttempts: 2 });

export async function seeds() {
  const options = { abortSignal: AbortSignal.timeout(20_000) };
  // This includes tasks that are still starting, which must find each other before they pass a health check.
  const query = { cluster, serviceName, desiredStatus: "RUNNING" };
  const arns = [];
  for await (const { taskArns = [] } of paginateListTasks({ client }, query, options)) arns.push(...taskArns);

  const found = [];
  while (arns.length > 0) {
    // DescribeTasks takes at most 100 tasks.
    const command = new DescribeTasksCommand({ cluster, tasks: arns.splice(0, 100) });
    const { tasks = [] } = await client.send(command, options);
    const details = tasks.flatMap((task) => task.attachments ?? []).flatMap((it) => it.details ?? []);
    // A new task has no address yet.
    for (const { name, value } of details) {
      if (name === "privateIPv4Address") found.push(`${value}:${PORT}`);
    }
  }
  return found;
}
