"""Checks the route for GKE and for Envoy, and the network policy with and without a service mesh: `gateways.py FOLDER`.

The folder has a copy of the components. The policy for a mesh is printed, for validation.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

folder = Path(sys.argv[1])


def render(*components: str, resources: tuple[str, ...] = ()) -> dict[str, Any]:
    """The objects of a kustomization with these components, by name."""
    kustomization = {"resources": list(resources), "components": [f"components/{name}" for name in components]}
    (folder / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
    text = subprocess.run(["kubectl", "kustomize", folder], check=True, stdout=subprocess.PIPE, text=True).stdout
    return {each["metadata"]["name"]: each for each in yaml.safe_load_all(text)}


def ingress_ports(policy: dict[str, Any]) -> set[int | str]:
    return {port["port"] for rule in policy["spec"]["ingress"] for port in rule["ports"]}


# GKE accepts no `timeouts`. Envoy needs them, but the user's other routes keep their own.
[rule] = render("gateway")["chat"]["spec"]["rules"]
assert list(rule) == ["backendRefs"], rule
other = {"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": "shop"}, "spec": {"rules": [rule]}}
(folder / "shop.yaml").write_text(yaml.safe_dump(other))
routes = render("gateway", "envoy", resources=("shop.yaml",))
assert routes["chat"]["spec"]["rules"] == [{**rule, "timeouts": {"request": "0s"}}], routes
assert routes["shop"] == other

# The tunnels of the meshes are closed, until their rules are uncommented.
closed = ingress_ports(render("network-policy")["roomcast"])
file = folder / "components/network-policy/network-policy.yaml"
file.write_text(re.sub(r"^    # (?=- |  )", "    ", file.read_text(), flags=re.M))
meshed = render("network-policy")["roomcast"]
assert ingress_ports(meshed) - closed == {4143, 15008}
print(yaml.safe_dump(meshed))
