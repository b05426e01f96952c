"""Checks the failure domain, the spread and the defaults that the component gives to servers: `domains.py FOLDER`.

FOLDER is a scratch folder with a copy of `components`.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

Fields = dict[str, Any]

POOL = {"matchExpressions": [{"key": "pool", "operator": "Exists"}]}
ON_POOL = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [POOL]}}}
APART = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}}
CONSTRAINTS = [{"maxSkew": 1, "topologyKey": "rack", "whenUnsatisfiable": "DoNotSchedule"}]
DEFAULTS = {"configMapRef": {"name": "eu-roomcast-defaults", "optional": True}}
OWN_SOURCE = {"configMapRef": {"name": "settings"}}
OWN_TIME = {"name": "ROOMCAST_MISSED_TIME", "value": "5m"}


def rendered(pod: Fields, container: Fields, patches: str = "") -> tuple[Fields, Fields]:
    """The pod and the container that the component makes of these fields."""
    folder = Path(sys.argv[1])
    metadata = {"name": "chat", "labels": {"roomcast": "server"}}
    spec = {"template": {"spec": pod | {"containers": [{"name": "chat", "image": "chat"} | container]}}}
    (folder / "workload.yaml").write_text(yaml.dump({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}))
    (folder / "kustomization.yaml").write_text(f"namePrefix: eu-\nresources: [workload.yaml]\ncomponents: [components/roomcast]\n{patches}")
    defaults, _, _, workload = yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", folder]))
    assert defaults["metadata"]["name"] == "eu-roomcast-defaults"
    assert defaults["data"] == {"ROOMCAST_MISSED_TIME": "3m", "ROOMCAST_CLIENT_MEMORY_BYTES": "64MiB"}
    assert all(isinstance(value, str) for value in workload["metadata"]["labels"].values()), workload
    made = workload["spec"]["template"]["spec"]
    return made, made["containers"][0]


def domain_from(field: str) -> Fields:
    return {"name": "ROOMCAST_FAILURE_DOMAIN", "valueFrom": {"fieldRef": {"fieldPath": field}}}


bare, server = rendered({}, {})
assert domain_from("spec.nodeName") in server["env"] and server["envFrom"] == [DEFAULTS], server
assert list(bare["affinity"]["podAntiAffinity"]) == ["preferredDuringSchedulingIgnoredDuringExecution"], bare
assert rendered({"affinity": None}, {"envFrom": None})[0] == bare
assert rendered({"affinity": {}}, {})[0] == bare

pod, server = rendered({"affinity": ON_POOL, "topologySpreadConstraints": CONSTRAINTS}, {"env": [OWN_TIME], "envFrom": [OWN_SOURCE]})
assert pod["affinity"] == ON_POOL | bare["affinity"] and pod["topologySpreadConstraints"] == CONSTRAINTS, pod
assert [each for each in server["env"] if each["name"] == OWN_TIME["name"]] == [OWN_TIME], server
assert server["envFrom"] == [OWN_SOURCE], server
assert rendered({"affinity": APART}, {})[0]["affinity"] == APART

[zone_patch] = re.findall(r"```yaml\n(patches:.*?)```", Path("docs/kubernetes.md").read_text(), re.S)
_, server = rendered({}, {}, zone_patch)
assert domain_from("metadata.labels['topology.kubernetes.io/zone']") in server["env"], server
assert domain_from("spec.nodeName") not in server["env"], server
