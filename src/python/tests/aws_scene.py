"""`aws_scene.py SERVICE FOLDER` runs in the network namespace of `test_aws.py`. The folder has the recipes."""

import json
import logging
import signal
import sys
import threading
from pathlib import Path

import boto3
import harness
from harness import REPOSITORY, Process, WebServer, free_port, js_clients, python, serve, until
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug import Request, Response
from werkzeug.serving import make_server

SERVICE, FOLDER = sys.argv[1], Path(sys.argv[2])
PAGE = 100

PYTHON_SERVER = f"""
import roomcast, socketio
from {SERVICE}_seeds import seeds

sio = socketio.AsyncServer(async_mode="asgi", client_manager=roomcast.AsyncManager(seeds=seeds))
app = socketio.ASGIApp(sio)

@sio.event
async def say(sid, text):
    await sio.emit("said", text)
"""
NODE_SERVER = f"""
import {{ Server }} from "socket.io";
import {{ Node, createAdapter }} from "{(REPOSITORY / "src/nodejs/dist/index.js").as_uri()}";
import {{ seeds }} from "./{SERVICE}-seeds.mjs";

const node = new Node({{ seeds }});
const io = new Server({{ adapter: createAdapter(node) }});
io.on("connection", (socket) => socket.on("say", (text) => io.emit("said", text)));
await node.ready();
io.listen(Number(process.env.PORT));
"""

moto = DomainDispatcherApplication(create_backend_app)
# The ECS tasks that have no address yet.
provisioning = set()


@Request.application
def aws(request):
    """Adds what moto's ECS lacks: pages, the limit of DescribeTasks, and tasks without an address."""
    action = request.headers.get("X-Amz-Target", "").rpartition(".")[2]
    if action not in ("ListTasks", "DescribeTasks"):
        return moto
    query = json.loads(request.data)
    again = Request.from_values(base_url=request.host_url, method="POST", headers=list(request.headers), data=request.data)
    response = Response.from_app(moto, again.environ, buffered=True)
    result = json.loads(response.data)
    if action == "ListTasks":
        assert query["serviceName"] == "chat"
        arns, first = result["taskArns"], int(query.get("nextToken", 0))
        result = {"taskArns": arns[first : first + PAGE]} | ({"nextToken": str(first + PAGE)} if arns[first + PAGE :] else {})
    else:
        assert len(query["tasks"]) <= PAGE
        for task in result["tasks"]:
            if task["taskArn"] in provisioning:
                del task["attachments"][0]["details"][1:]
    return Response(json.dumps(result), response.status, content_type=response.content_type)


class Group:
    def __init__(self, subnet):
        self.ec2, self.scaling = boto3.client("ec2"), boto3.client("autoscaling")
        image = self.ec2.describe_images()["Images"][0]["ImageId"]
        self.scaling.create_launch_configuration(LaunchConfigurationName="any", ImageId=image, InstanceType="t3.micro")
        for name, size in [("chat", 0), ("other", 1)]:
            self.scaling.create_auto_scaling_group(
                AutoScalingGroupName=name, LaunchConfigurationName="any", MinSize=size, MaxSize=200, VPCZoneIdentifier=subnet
            )
        self.size = 0

    def grow(self, count):
        # One at a time, because moto's pages count reservations.
        for _ in range(count):
            self.size += 1
            self.scaling.set_desired_capacity(AutoScalingGroupName="chat", DesiredCapacity=self.size)
        [group] = self.scaling.describe_auto_scaling_groups(AutoScalingGroupNames=["chat"])["AutoScalingGroups"]
        ids = [it["InstanceId"] for it in group["Instances"][-count:]]
        found = [it for id in ids for it in self.ec2.describe_instances(InstanceIds=[id])["Reservations"][0]["Instances"]]
        return {it["InstanceId"]: it["PrivateIpAddress"] for it in found}

    def add_unlisted(self):
        self.ec2.stop_instances(InstanceIds=list(self.grow(1)))


class Service:
    def __init__(self, subnet):
        self.ecs = boto3.client("ecs")
        group = boto3.client("ec2").describe_security_groups()["SecurityGroups"][0]["GroupId"]
        self.network = {"awsvpcConfiguration": {"subnets": [subnet], "securityGroups": [group]}}
        self.ecs.create_cluster(clusterName="chat")
        container = {"name": "chat", "image": "chat", "memory": 512}
        self.ecs.register_task_definition(family="chat", networkMode="awsvpc", containerDefinitions=[container])

    def grow(self, count):
        # moto's services start no tasks, and its ListTasks ignores the service.
        run = self.ecs.run_task(cluster="chat", taskDefinition="chat", launchType="FARGATE", count=count, networkConfiguration=self.network)
        return {it["taskArn"]: it["attachments"][0]["details"][-1]["value"] for it in run["tasks"]}

    def add_unlisted(self):
        starting, stopped = self.grow(2)
        provisioning.add(starting)
        self.ecs.stop_task(cluster="chat", task=stopped)


def check_lists(addresses):
    in_python = python("-c", f"import json, {SERVICE}_seeds as it; print(json.dumps(it.seeds()))", env={"PYTHONPATH": FOLDER})
    in_node = Process("node", FOLDER / "list.mjs")
    for process, ports in [(in_python, "7946-7953"), (in_node, "7946")]:
        assert process.wait() == 0, process.output
        assert sorted(json.loads(process.lines[-1])) == sorted(f"{it}:{ports}" for it in addresses), process.output


def check_cluster(addresses):
    env = {"ROOMCAST_SECRET": "5e" * 32} | ({"ROOMCAST_CONTAINER": "true"} if SERVICE == "ecs" else {})
    servers = []
    for address in addresses[:2]:
        own = env | {"ROOMCAST_LISTEN": f"{address}:7946-7953"}
        servers.append(serve("uvicorn", "server:app", "--app-dir", FOLDER, env=own, wait=False))
    servers.append(WebServer("node", FOLDER / "server.mjs", port=free_port(), env=env | {"ROOMCAST_LISTEN": f"{addresses[2]}:7946"}))
    clients = [js_clients(server.wait_until_listening().url, reconnection=True)[0] for server in servers]
    for number, client in enumerate(clients):
        client.emit("say", number)
    until(lambda: all(sorted(it.received("said")) == [0, 1, 2] for it in clients), lambda: [it.output for it in servers])


def main():
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    threading.Thread(target=make_server("127.0.0.1", 5000, aws, threaded=True).serve_forever, daemon=True).start()
    (FOLDER / "server.py").write_text(PYTHON_SERVER)
    (FOLDER / "server.mjs").write_text(NODE_SERVER)
    (FOLDER / "list.mjs").write_text(f'import {{ seeds }} from "./{SERVICE}-seeds.mjs"; console.log(JSON.stringify(await seeds()));')
    ec2 = boto3.client("ec2")
    vpc = ec2.create_vpc(CidrBlock="10.1.0.0/16")["Vpc"]["VpcId"]
    ec2.modify_vpc_attribute(VpcId=vpc, EnableDnsHostnames={"Value": True})
    subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="10.1.0.0/20")["Subnet"]["SubnetId"]
    host = {"ec2": Group, "ecs": Service}[SERVICE](subnet)

    with harness.scope():
        check_lists([])
        addresses = list(host.grow(3).values())
        with harness.scope():
            check_cluster(addresses)
        addresses += host.grow(PAGE).values()
        host.add_unlisted()
        check_lists(addresses)


main()
