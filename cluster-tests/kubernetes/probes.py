"""Checks the probes that the component gives to different servers of one kustomization: `probes.py FOLDER`.

FOLDER is a scratch folder with a copy of `components`.
"""

import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

DEFAULT = {"httpGet": {"path": "/startupz", "port": 9001}, "periodSeconds": 1, "timeoutSeconds": 6, "failureThreshold": 60}
TIMING = {"periodSeconds": 1, "failureThreshold": 600, "successThreshold": 1}
TCP = {"tcpSocket": {"port": 3000}}
HTTPS = {"httpGet": {"path": "/up", "port": "web", "scheme": "HTTPS"}, "timeoutSeconds": 3}
EXEC = {"exec": {"command": ["check", "1"]}}

# The fields of a server's container, and the startup probe that it must get.
CASES = {
    "bare": ({}, DEFAULT),
    "null-probe": ({"readinessProbe": None}, DEFAULT),
    "unused-ports": ({"ports": [{"containerPort": 7946, "protocol": "UDP"}, {"name": "http", "containerPort": 80}]}, DEFAULT),
    "tcp": ({"readinessProbe": TCP}, TCP | TIMING),
    "named-port": ({"ports": [{"name": "web", "containerPort": 443}], "readinessProbe": HTTPS}, HTTPS | TIMING),
    "thresholds": ({"readinessProbe": EXEC | {"successThreshold": 3, "failureThreshold": 1}, "startupProbe": TCP}, EXEC | TIMING),
    "patched": ({"readinessProbe": TCP}, TCP | TIMING | {"failureThreshold": 7}),
}
SIDECAR = {"name": "proxy", "image": "proxy", "readinessProbe": {"tcpSocket": {"port": 8080}}}
KUSTOMIZATION = """
resources: [workload.yaml]
components: [components/roomcast]
patches:
  - target: { name: patched }
    patch: '[{ "op": "replace", "path": "/spec/template/spec/containers/0/startupProbe/failureThreshold", "value": 7 }]'
"""


def workload(kind: str, name: str) -> dict[str, Any]:
    containers = [{"name": "server", "image": "server"} | CASES[name][0], SIDECAR]
    metadata = {"name": name, "labels": {"roomcast": "server"}}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": {"template": {"spec": {"containers": containers}}}}


folder = Path(sys.argv[1])
(folder / "workload.yaml").write_text(yaml.dump_all(workload(kind, name) for kind in ("Deployment", "StatefulSet") for name in CASES))
(folder / "kustomization.yaml").write_text(KUSTOMIZATION)
_, _, _, *servers = yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", folder]))
assert len(servers) == 2 * len(CASES)
for server in servers:
    fields, expected = CASES[server["metadata"]["name"]]
    container, sidecar = server["spec"]["template"]["spec"]["containers"]
    assert container["startupProbe"] == expected, server
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": 9001}, server
    assert container.get("ports") == fields.get("ports") and sidecar == SIDECAR, server
    assert server["metadata"]["labels"] == {"roomcast": "server"} | ({} if expected == DEFAULT else {"roomcast-probe": "own"}), server
