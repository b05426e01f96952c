"""Checks the UDP ports of pods with several workers: `workers.py FILE`. The test cluster does not enforce network policies."""

import sys

import yaml

with open(sys.argv[1]) as file:
    found = list(yaml.safe_load_all(file))
assert "PodTemplate" not in [each["kind"] for each in found]
[deployment] = [each["spec"] for each in found if each["kind"] == "Deployment"]
[policy] = [each["spec"] for each in found if each["kind"] == "NetworkPolicy"]


def ports(address: str) -> list[int]:
    first, last = address.rpartition(":")[2].split("-")
    return list(range(int(first), int(last) + 1))


variables = deployment["template"]["spec"]["containers"][0]["env"]
names = [each["name"] for each in variables]
assert len(set(names)) == len(names), names
assert names.index("ROOMCAST_PEERS") < names.index("ROOMCAST_SEEDS")
env = {each["name"]: each.get("value") for each in variables}
listen = ports(env["ROOMCAST_LISTEN"])
workers = int(env["WEB_CONCURRENCY"])

assert ports(env["ROOMCAST_SEEDS"]) == listen[:workers]
# Old and new workers overlap in a reload.
assert len(listen) >= 2 * workers
for direction in ("ingress", "egress"):
    allowed = [port for rule in policy[direction] for port in rule["ports"]]
    assert {"port": listen[0], "endPort": listen[-1], "protocol": "UDP"} in allowed, direction
