#!/usr/bin/env bash
# Renders the manifests in examples/kubernetes, validates them against the schemas of Kubernetes, runs the commands of
# docs/kubernetes.md as far as that goes without a cluster, and tests the alerts.
# Needs kubectl, Python with `venv`, and promtool (in the Debian package `promtool`, or `prometheus` before Debian 13).
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
out=target/kubernetes
venv=target/manifest-tools
mkdir -p "$out"

# Whether a program is there. Without it a check is skipped, unless nothing may be skipped.
has() {
    if command -v "$1" >/dev/null; then return 0; fi
    echo "skipped: $2, because $1 is not installed"
    if [ "${ROOMCAST_REQUIRE_ALL:-0}" = 1 ]; then exit 1; fi
    return 1
}

# The oldest version that enables all fields that are set, and the newest. There are no schemas of custom resources.
validate() {
    for version in 1.31 1.37; do
        "$venv/bin/kubernetes-validate" --strict -k "$version" "$1"
    done
}

if has kubectl "the manifests"; then
    kubectl kustomize examples/kubernetes >"$out/chat.yaml"
    kubectl kustomize cluster-tests/kubernetes >"$out/all.yaml"
    grep -A 1 backendRefs: "$out/all.yaml" | grep -q 'name: eu-chat'
    grep -A 2 preStop: "$out/all.yaml" | grep -q 'seconds: 5$'
    cluster-tests/scripts/prepare.sh manifest-tools
    validate "$out/chat.yaml"
    kubectl kustomize examples/nodejs/kubernetes >"$out/nodejs.yaml"
    validate "$out/nodejs.yaml"
    kubectl kustomize examples/python/kubernetes >"$out/python.yaml"
    validate "$out/python.yaml"

    echo "each worker of a pod has a port that the seeds list and the network policy allows"
    "$venv/bin/python" cluster-tests/kubernetes/workers.py "$out/python.yaml"

    echo "backends reach only ready pods, and Prometheus scrapes each pod once"
    "$venv/bin/python" cluster-tests/kubernetes/backends.py "$out/all.yaml"

    echo "the plain YAML has what the component adds"
    validate examples/kubernetes/plain.yaml
    rm -rf "$out/plain" && mkdir "$out/plain" && cp -r examples/kubernetes/components "$out/plain/"
    "$venv/bin/python" cluster-tests/kubernetes/plain.py examples/kubernetes/plain.yaml "$out/plain"

    echo "a server's own readiness probe becomes its startup probe"
    "$venv/bin/python" cluster-tests/kubernetes/probes.py "$out/plain"

    echo "pods name their node and are spread, and a server's own settings stay"
    "$venv/bin/python" cluster-tests/kubernetes/domains.py "$out/plain"

    echo "each autoscaler finds its server, which has its own pool and no fixed number of pods"
    "$venv/bin/python" cluster-tests/kubernetes/autoscaling.py "$out/plain" >"$out/autoscaling.yaml"
    validate "$out/autoscaling.yaml"

    echo "only Envoy's route has a timeout, and the ports of service meshes are closed by default"
    "$venv/bin/python" cluster-tests/kubernetes/gateways.py "$out/plain" >"$out/meshed.yaml"
    validate "$out/meshed.yaml"
fi

# The block of docs/kubernetes.md in which a text stands.
block() {
    awk -v text="$1" '/^```/ { if (inside && found) printf "%s", lines; inside = !inside; found = 0; lines = ""; next }
        inside { lines = lines $0 "\n"; if (index($0, text)) found = 1 }' docs/kubernetes.md
}

if has kubectl "the commands"; then
    # Manifests of a user: a server with no more than the page asks for, one that sets all by itself, and a database.
    own=$out/own
    rm -rf "$own" && mkdir -p "$own" "$out/named" && cp -r examples/kubernetes/components "$own/"
    cp examples/kubernetes/base/{service,disruption-budget}.yaml "$own/"
    block "kind: Kustomization" >"$own/kustomization.yaml"
    sed -i 's/^components:/&\n  - components\/network-policy/' "$own/kustomization.yaml"
    cat >>"$own/kustomization.yaml" <<'END'
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: full }
      spec: { template: { spec: { containers: [{ name: full, env: [{ name: ROOMCAST_LISTEN, value: "[::]:7946" }] }] } } }
END
    cat >"$own/deployment.yaml" <<'END'
apiVersion: apps/v1
kind: Deployment
metadata: { name: own, labels: { roomcast: server } }
spec:
  selector: { matchLabels: { app: own } }
  template:
    metadata: { labels: { app: own } }
    spec: { containers: [{ name: own, image: own }, { name: proxy, image: proxy }] }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: full, labels: { roomcast: server } }
spec:
  serviceName: full
  selector: { matchLabels: { app: full } }
  template:
    metadata: { labels: { app: full }, annotations: { a: b } }
    spec:
      terminationGracePeriodSeconds: 5
      containers:
        - name: full
          image: full
          env: [{ name: A, value: b }, { name: POD_IP, value: "127.0.0.1" }]
          lifecycle: { postStart: { exec: { command: [a] } }, preStop: { exec: { command: [a] } } }
          readinessProbe: { tcpSocket: { port: 3000 } }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: database, labels: { roomcast: none } }
spec:
  selector: { matchLabels: { app: database } }
  template:
    metadata: { labels: { app: database } }
    spec: { containers: [{ name: database, image: database }] }
END
    cat >"$out/named/kustomization.yaml" <<'END'
resources: [../own]
namespace: shop
namePrefix: eu-
nameSuffix: -a
labels: [{ pairs: { team: chat }, includeSelectors: true }]
END
    kubectl kustomize "$out/named" >"$out/named.yaml"
    validate "$out/named.yaml"
    "$venv/bin/python" cluster-tests/kubernetes/manifests.py "$out/named.yaml"

    echo "another port for the status"
    sed -i s/9001/9090/ "$own"/components/*/*.yaml
    kubectl kustomize "$own" >"$out/port.yaml"
    if grep 9001 "$out/port.yaml"; then exit 1; fi

    echo "a Deployment without the label is an error that says what to do"
    sed -i 's/, labels: { roomcast: none }//' "$own/deployment.yaml"
    if kubectl kustomize "$own" 2>"$out/error"; then exit 1; fi
    grep -q 'labels/roomcast: set it to `server` or `none`' "$out/error"

    # The secret is changed in a cluster that is a file: the last one that was made.
    (
        secret=$PWD/$out/secret.yaml
        kubectl() {
            case "$1 $2" in
            "get secret") sed -n 's/^  secret: //p' "$secret" ;;
            "replace -f") cat >"$secret" && grep -E '^  (secret|also-accept):' "$secret" | sort >>"$secret.all" ;;
            "rollout "*) ;;
            "get pods") echo "pod/old" ;;
            "wait --for=delete") [[ $* == *" pod/old" ]] && echo "  the old pods have ended" >>"$secret.all" ;;
            *) command kubectl "$@" ;;
            esac
        }
        openssl rand -hex 32 |
            command kubectl create secret generic roomcast --from-file=secret=/dev/stdin --dry-run=client -o yaml >"$secret"
        old=$(kubectl get secret)
        : >"$secret.all"
        commands=$(block "update() {")
        cd "$own"
        eval "$commands"
        new=$(kubectl get secret)
        ended="the old pods have ended"
        diff "$secret.all" <(printf '  %s\n' "also-accept: $new" "secret: $old" "$ended" \
            "also-accept: $old" "secret: $new" "$ended" "secret: $new" "$ended")
        [ "$old" != "$new" ]
    )
fi

rules=examples/kubernetes/components/prometheus/rules.yaml
echo "each alert has a row in docs/monitoring.md, in the same order"
diff <(grep -oE 'alert: \w+' "$rules" | cut -c 8-) <(grep -oE '^\| `Roomcast\w+' docs/monitoring.md | cut -c 4-)

if has promtool "the alerts"; then
    # The groups of the PrometheusRule are a file of rules.
    sed '1,/^spec:/d; s/^  //' "$rules" >"$out/rules.yaml"
    cp cluster-tests/kubernetes/alerts.test.yaml "$out/"
    promtool check rules "$out/rules.yaml"
    promtool test rules "$out/alerts.test.yaml"
fi
