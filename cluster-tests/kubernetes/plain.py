"""Checks that plain.yaml has what the component adds, to a Deployment and to a StatefulSet: `plain.py PLAIN FOLDER`.

FOLDER is a scratch folder with a copy of `components`.
"""

import copy
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

Manifest = dict[str, Any]


def rendered(workload: Manifest, folder: Path) -> tuple[Manifest, Manifest, Manifest]:
    """The Services and the workload that the component makes of the bare form of a workload."""
    bare = copy.deepcopy(workload)
    bare["metadata"]["labels"] = {"roomcast": "server"}
    bare["spec"].pop("strategy", None)
    bare["spec"]["template"] = {
        "metadata": {"labels": workload["spec"]["selector"]["matchLabels"]},
        "spec": {"containers": [{"name": "server", "image": "my-server", "env": [{"name": "ROOMCAST_APP_PROBE", "value": "3000"}]}]},
    }
    (folder / "workload.yaml").write_text(json.dumps(bare))
    (folder / "kustomization.yaml").write_text("resources: [workload.yaml]\ncomponents: [components/roomcast]\n")
    defaults, emit, headless, full = yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", folder]))

    # These only let Kustomize find the workload and rename the Service.
    del full["metadata"]["labels"]
    peers = full["spec"]["template"]["metadata"].pop("annotations")["roomcast-peers"]
    container = full["spec"]["template"]["spec"]["containers"][0]
    env = json.dumps([each for each in container["env"] if each["name"] != "ROOMCAST_PEERS"])
    container["env"] = json.loads(env.replace("$(ROOMCAST_PEERS)", peers))
    # Plain YAML is edited in place, so it has the defaults as variables.
    assert container.pop("envFrom") == [{"configMapRef": {"name": defaults["metadata"]["name"], "optional": True}}]
    container["env"] += [{"name": name, "value": value} for name, value in defaults["data"].items()]
    return headless, emit, full


text, scratch = Path(sys.argv[1]).read_text(), Path(sys.argv[2])
*services, deployment = yaml.safe_load_all(text)
*_, stateful = yaml.safe_load_all(re.sub(r"^( *)#(- name|  )", r"\1\2", text, flags=re.M))
stateful["kind"] = "StatefulSet"
del stateful["spec"]["strategy"]
for plain in (deployment, stateful):
    made = rendered(plain, scratch)
    assert made == (*services, plain), f"the component makes this of a {plain['kind']}:\n{yaml.dump_all(made)}"
