"""Checks the Service to which the manual sends backends: `backends.py FILE`. FILE has all components, and the prefix `eu-`."""

import re
import sys
from pathlib import Path

import yaml

found = list(yaml.safe_load_all(Path(sys.argv[1]).read_text()))
services = {each["metadata"]["name"].removeprefix("eu-"): each for each in found if each["kind"] == "Service"}
[deployment] = [each["spec"] for each in found if each["kind"] == "Deployment"]
[policy] = [each["spec"] for each in found if each["kind"] == "NetworkPolicy"]
[monitor] = [each["spec"] for each in found if each["kind"] == "ServiceMonitor"]

open_to_emitters = [
    port
    for rule in policy["ingress"]
    for sender in rule.get("from", [])
    if "podSelector" in sender and "emitter" in sender["podSelector"]["matchExpressions"][0]["values"]
    for port in rule["ports"]
]
addresses = re.findall(r"[/@](roomcast-\w+):(\d+)", Path("docs/emit-from-elsewhere.md").read_text())
assert {port for _, port in addresses} == {"9001", "6379"}
for name, port in addresses:
    service = services[name]["spec"]
    # A headless Service would depend on the backend's DNS cache.
    assert "clusterIP" not in service and "publishNotReadyAddresses" not in service, name
    assert service["selector"].items() <= deployment["template"]["metadata"]["labels"].items()
    assert int(port) in [each["port"] for each in service["ports"] if "targetPort" not in each]
    assert {"port": int(port), "protocol": "TCP"} in open_to_emitters

wanted = monitor["selector"]["matchLabels"].items()
assert [name for name, each in services.items() if wanted <= each["metadata"].get("labels", {}).items()] == ["roomcast-peers"]

# The seeds and the ServiceMonitor use this name, which resolves to the pods themselves.
peers = services["roomcast-peers"]["spec"]
assert peers["clusterIP"] == "None" and {"name": "status", "port": 9001} in peers["ports"]
