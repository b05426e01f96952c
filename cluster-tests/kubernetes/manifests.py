"""Checks what check.sh makes of the manifests of a user: `manifests.py FILE`.

They have been given other names, a namespace and a common label.
"""

import re
import sys

import yaml

with open(sys.argv[1]) as file:
    found = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(file)}


def selects(selector, labels):
    """Whether a selector chooses pods with these labels."""
    expressions = selector.get("matchExpressions", [])
    assert all(each["operator"] == "In" for each in expressions)
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        labels.get(each["key"]) in each["values"] for each in expressions
    )


peers = found["Service", "eu-roomcast-peers-a"]
policy = found["NetworkPolicy", "eu-roomcast-a"]["spec"]
with open("docs/load-balancers.md") as page:
    pauses = [int(seconds) for seconds in re.findall(r"^\| (?:AWS|Google|Azure)[^|]* \| \[?(\d+)", page.read(), re.M)]
assert len(pauses) == 4

for kind, name in [("Deployment", "eu-own-a"), ("StatefulSet", "eu-full-a")]:
    server = found[kind, name]["spec"]
    pod, labels = server["template"]["spec"], server["template"]["metadata"]["labels"]
    container = pod["containers"][0]
    assert container["readinessProbe"] == {"httpGet": {"path": "/readyz", "port": 9001}, "periodSeconds": 2, "timeoutSeconds": 6}

    # The longest pause that the page asks for, and up to 26 s in which a server ends.
    assert container["lifecycle"]["preStop"] == {"sleep": {"seconds": min(pauses)}}
    assert pod["terminationGracePeriodSeconds"] >= max(pauses) + 26

    # Each variable stands there once, and after those that it uses: else Kubernetes takes the text as it is.
    names = [each["name"] for each in container["env"]]
    assert len(set(names)) == len(names), names
    assert names.index("ROOMCAST_PEERS") < names.index("ROOMCAST_SEEDS")
    env = {each["name"]: each.get("value") or each["valueFrom"] for each in container["env"]}
    assert env["ROOMCAST_SEEDS"] == "$(ROOMCAST_PEERS):7946"
    assert env["ROOMCAST_PEERS"] == {"fieldRef": {"fieldPath": "metadata.annotations['roomcast-peers']"}}
    assert server["template"]["metadata"]["annotations"]["roomcast-peers"] == peers["metadata"]["name"]
    assert env["POD_IP"] == {"fieldRef": {"fieldPath": "status.podIP"}}

    assert peers["spec"]["selector"].items() <= labels.items()
    assert selects(policy["podSelector"], labels)

# What the user has beside it stays, and a patch of the user wins.
assert container["lifecycle"]["postStart"] and env["A"] == "b" and env["ROOMCAST_LISTEN"] == "[::]:7946"
assert found["Deployment", "eu-own-a"]["spec"]["template"]["spec"]["containers"][1] == {"name": "proxy", "image": "proxy"}
database = found["Deployment", "eu-database-a"]["spec"]["template"]
assert database["metadata"]["labels"] == {"app": "database", "team": "chat"}
assert database["spec"] == {"containers": [{"name": "database", "image": "database"}]}

# An emitter is in a kustomization of its own, without the common label.
senders = [each["podSelector"] for rule in policy["ingress"] for each in rule.get("from", []) if "podSelector" in each]
assert any(selects(sender, {"roomcast": "emitter"}) for sender in senders)

# DNS can be anywhere: a pod, an address of the machine, or one of the cloud.
anywhere = [port for rule in policy["egress"] if "to" not in rule for port in rule["ports"]]
for port in (53, 5353):
    assert {"port": port, "protocol": "UDP"} in anywhere and {"port": port, "protocol": "TCP"} in anywhere
