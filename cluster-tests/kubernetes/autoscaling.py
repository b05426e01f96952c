"""Checks the component `autoscaling` with the manifests of different users: `autoscaling.py FOLDER`.

FOLDER is a scratch folder with a copy of `components`. Prints the autoscalers and their servers, for validation against the schemas.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

Manifest = dict[str, Any]

FOLDER = Path(sys.argv[1])
POOL = {"name": "ROOMCAST_REBALANCE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.annotations['roomcast-pool']"}}}


def workload(kind: str, name: str, role: str = "server", **fields: Any) -> Manifest:
    containers = [{"name": "app", "image": "app"}, {"name": "proxy", "image": "proxy"}]
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": containers}}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template} | fields
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "labels": {"roomcast": role}}, "spec": spec}


def kustomization(name: str, workloads: list[Manifest], components: list[str], **fields: Any) -> Path:
    """Writes a kustomization into a folder with this name."""
    folder = FOLDER / name
    folder.mkdir(exist_ok=True)
    (folder / "workloads.yaml").write_text(yaml.dump_all(workloads))
    content = {"resources": ["workloads.yaml"], "components": [f"../components/{each}" for each in components]} | fields
    (folder / "kustomization.yaml").write_text(yaml.dump(content))
    return folder


def rendered(folder: Path) -> dict[tuple[str, str], Manifest]:
    manifests = yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", folder]))
    return {(each["kind"], each["metadata"]["name"]): each for each in manifests}


def take_autoscaling(found: dict[tuple[str, str], Manifest], kind: str, name: str, pool: str | None = None) -> Manifest:
    """Checks what the component has added for one server, and removes it from `found`. Returns the autoscaler's `spec`."""
    autoscaler, server = found.pop(("HorizontalPodAutoscaler", name)), found[kind, name]
    print(yaml.dump_all([autoscaler, server], explicit_start=True), end="")
    spec, template = autoscaler["spec"], server["spec"]["template"]
    container = template["spec"]["containers"][0]
    assert spec["scaleTargetRef"] == {"apiVersion": "apps/v1", "kind": kind, "name": name}, autoscaler
    assert autoscaler["metadata"].get("namespace") == server["metadata"].get("namespace"), autoscaler
    assert [each["containerResource"]["container"] for each in spec["metrics"]] == [container["name"]], autoscaler
    assert "replicas" not in server["spec"], server
    assert template["metadata"]["annotations"].pop("roomcast-pool") == (pool or name), server
    assert [each for each in container["env"] if each["name"] == POOL["name"]] == [POOL], server
    container["env"].remove(POOL)
    return spec


# With any other components and in either order, nothing else changes. The database keeps its `replicas`.
RENAMED = {"namespace": "shop", "namePrefix": "eu-", "nameSuffix": "-a", "labels": [{"pairs": {"team": "chat"}, "includeSelectors": True}]}
OTHERS = ["roomcast", "workers", "short-notice", "network-policy", "gateway", "envoy", "prometheus"]
for kind, fields in [("Deployment", {}), ("Deployment", {"replicas": 5}), ("StatefulSet", {"replicas": 3, "serviceName": "live"})]:
    workloads = [workload(kind, "live", **fields), workload(kind, "database", "none", replicas=2)]
    expected = rendered(kustomization("one", workloads, OTHERS, **RENAMED))
    expected[kind, "eu-live-a"]["spec"].pop("replicas", None)
    for components in (["autoscaling", *OTHERS], [*OTHERS, "autoscaling"]):
        found = rendered(kustomization("one", workloads, components, **RENAMED))
        defaults = take_autoscaling(found, kind, "eu-live-a")
        assert found == expected, (kind, components)

# The target does not depend on the CPU request, and the autoscaler waits for rebalancing.
up, down = defaults["behavior"]["scaleUp"], defaults["behavior"]["scaleDown"]
assert defaults["minReplicas"] == 3
assert defaults["metrics"][0]["containerResource"]["target"] == {"type": "AverageValue", "averageValue": "500m"}
assert down["stabilizationWindowSeconds"] > up["stabilizationWindowSeconds"] >= 180
assert all(policy["periodSeconds"] >= 300 for policy in up["policies"] + down["policies"])

# The examples, as the base of an overlay.
for example in ("examples/kubernetes", "examples/nodejs/kubernetes", "examples/python/kubernetes"):
    overlay = kustomization("overlay", [], ["autoscaling"], resources=[os.path.relpath(example, FOLDER / "overlay")])
    take_autoscaling(rendered(overlay), "Deployment", "chat")

# Servers in one namespace have different pools, even if only a prefix tells them apart.
live = workload("Deployment", "live")
kustomization("shop", [live], ["autoscaling"], namePrefix="shop-")
kustomization("game", [live], ["autoscaling"], namePrefix="game-")
kustomization("feed", [workload("StatefulSet", "feed", serviceName="feed")], ["autoscaling"])
found = rendered(kustomization("all", [], ["roomcast"], resources=["../shop", "../game", "../feed"], nameSuffix="-a"))
for kind, name in [("Deployment", "shop-live-a"), ("Deployment", "game-live-a"), ("StatefulSet", "feed-a")]:
    take_autoscaling(found, kind, name)

# The manual's patches, and one that renames the pool.
[block] = re.findall(r"```yaml\n(components:.*?)```", Path("docs/kubernetes.md").read_text(), re.S)
manual = yaml.safe_load(block)
rename = [{"op": "replace", "path": "/spec/template/metadata/annotations/roomcast-pool", "value": "web"}]
patches = [*manual["patches"], {"target": {"kind": "Deployment", "name": "live"}, "patch": yaml.dump(rename)}]
found = rendered(kustomization("patched", [live], [Path(each).name for each in manual["components"]], patches=patches))
patched = take_autoscaling(found, "Deployment", "live", pool="web")
assert (patched["maxReplicas"], patched["metrics"][0]["containerResource"]["target"]["averageValue"]) == (20, "700m"), patched

# No server, or more than one, is an error that says what is expected.
for workloads in ([workload("Deployment", "database", "none")], [live, workload("Deployment", "b")], [live, workload("StatefulSet", "b")]):
    folder = kustomization("wrong", workloads, ["roomcast", "autoscaling"])
    result = subprocess.run(["kubectl", "kustomize", folder], capture_output=True, text=True)
    assert result.returncode != 0 and "needs-exactly-one-roomcast-server" in result.stderr, result
