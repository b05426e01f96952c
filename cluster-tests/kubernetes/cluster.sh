#!/usr/bin/env bash
# A real Kubernetes of one machine, in namespaces and cgroups of its own, without a route to the outside. Needs root and cgroup v1.
#
#   cluster.sh possible                                      exits with 77 and the reason if this machine cannot have it
#   cluster.sh check                                         also fails if a tool is missing
#   cluster.sh up                                            one node, or a control plane and $WORKER_NODES nodes for the pods
#   cluster.sh load-image NAME UID PROGRAM [FILE:PLACE]...   PROGRAM is the entry point, with the words of $ARGUMENTS, and runs in /app;
#                                                            its libraries are added
#   cluster.sh exec COMMAND...                               inside: kubectl works, services and pods can be reached
#   cluster.sh down
#
# It needs, in PATH:
#   apt-get install --no-install-recommends containerd runc containernetworking-plugins iptables nftables conntrack iproute2 openssl procps
#   micromamba create -y -p DIR -c conda-forge --file .ci/conda.txt
# Not as in production: nobody is authorized (everything is allowed), and nothing enforces network policies.
set -euo pipefail

export STATE=${STATE:-${TMPDIR:-/tmp}/roomcast-cluster} CNI=${CNI:-/usr/lib/cni} WORKER_NODES=${WORKER_NODES:-0}
export KUBECONFIG=$STATE/kubeconfig KUBECACHEDIR=$STATE/cache
SELF=$(realpath "$0") NODE=10.244.0.1 PODS=10.244.0.0/24 ALL_PODS=10.244.0.0/16 SERVICES=10.96.0.0/24 DNS=10.96.0.10

fail() { echo "cluster.sh: $*" >&2; exit 1; }
until_ok() { for _ in $(seq 240); do "$@" &>/dev/null && return; sleep 0.5; done; fail "never succeeded: $* (see $STATE/log)"; }
start() { "$@" &>>"log/$1" & }

# Creates a cgroup, and moves the calling shell into it.
enter_cgroup() {
  local file
  mkdir "$1"
  for file in cpuset.cpus cpuset.mems; do [ ! -e "$1/$file" ] || cat "$1/../$file" >"$1/$file"; done
  # By default, all processes of a cgroup together have the weight of one, so a busy process beside them starves the pods.
  [ ! -e "$1/cpu.shares" ] || echo 8192 >"$1/cpu.shares"
  echo $BASHPID >"$1/cgroup.procs"
}

# The first process inside. When it ends, the kernel ends all others.
first() {
  local pid
  pid=$(cat "$STATE/pid" 2>/dev/null) && grep -qsa "$STATE" "/proc/$pid/cmdline" && pgrep -P "$pid"
}

inside() {
  local pid
  pid=$(first) || fail "not up"
  nsenter --target "$pid" --net --mount --pid --uts --ipc --wdns="$PWD" env no_proxy='*' NO_PROXY='*' "$@"
}

possible() {
  impossible() { echo "cluster.sh: $*" >&2; exit 77; }
  [ "$(id -u)" = 0 ] || impossible "needs root"
  [ -d /sys/fs/cgroup/memory ] || impossible "needs cgroup v1"
  [ -w /sys/fs/cgroup/memory ] || impossible "cannot make cgroups"
  unshare --net --mount --pid --cgroup --fork true 2>/dev/null || impossible "cannot make namespaces"
}

check() {
  possible
  for tool in etcd kube-apiserver kubelet kubectl coredns containerd runc iptables nft conntrack ip openssl pgrep "$CNI/bridge"; do
    command -v "$tool" >/dev/null || fail "$tool is missing: the head of this script says how to install it"
  done
}

up() {
  check
  [ ! -e "$STATE" ] || fail "$STATE exists: run down first"
  mkdir -p "$STATE"/{log,lib,cni}
  (
    # Below the cgroups of the caller, so that its limits go on to hold.
    while IFS=: read -r _ name path; do
      name=${name#name=}
      group=/sys/fs/cgroup/${name:-unified}${path%/}/cluster-$$
      [ -d "${group%/*}" ] || continue
      echo "$group" >>"$STATE/cgroups"
      enter_cgroup "$group"
    done <<<"$(cat /proc/self/cgroup)"
    echo $BASHPID >"$STATE/pid"
    exec setsid env -i PATH="$PATH" STATE="$STATE" CNI="$CNI" WORKER_NODES="$WORKER_NODES" \
      unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$SELF" boot "$STATE"
  ) </dev/null &>"$STATE/log/boot" &
  until_ok test -e "$STATE/booted"
  ARGUMENTS=infinity load_image pause 65535 "$(command -v sleep)"
  load_image coredns 65534 "$(command -v coredns)"
  until_ok inside kubectl -n kube-system get serviceaccount default
  dns | inside kubectl -n kube-system apply -f - >/dev/null
  inside kubectl -n kube-system rollout status deployment/coredns --timeout=120s >/dev/null
  for number in $(seq "$WORKER_NODES"); do until_ok inside kubectl wait --for=condition=Ready --timeout=0 "node/node$number"; done
}

# Runs inside.
boot() {
  cd "$STATE"
  isolate node
  configure
  start containerd --config containerd.toml
  start etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$NODE" --service-cluster-ip-range $SERVICES \
    --tls-cert-file cert --tls-private-key-file key --token-auth-file tokens --authorization-mode AlwaysAllow \
    --service-account-key-file key --service-account-signing-key-file key --service-account-issuer kubernetes \
    --kubelet-preferred-address-types InternalIP
  until_ok kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file cert \
    --service-account-private-key-file key --flex-volume-plugin-dir /run/flex
  start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
  if [ "$WORKER_NODES" = 0 ]; then
    join_cluster
  else
    join_cluster --register-with-taints node-role.kubernetes.io/control-plane:NoSchedule
    sysctl -qw net.ipv4.ip_forward=1
  fi
  for number in $(seq "$WORKER_NODES"); do
    mkdir -p "node$number"/{log,lib,cni}
    power_worker "$number" &>"node$number/log/boot" &
  done
  touch booted
  wait
}

# The arguments are for the kubelet.
join_cluster() {
  start kubelet --kubeconfig "$KUBECONFIG" --config "$STATE/kubelet.yaml" --node-ip "$NODE" "$@"
  # The size of the table of connections belongs to the machine.
  start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr $ALL_PODS --conntrack-max-per-core 0 --oom-score-adj 0
}

# Worker `nodeN` has the network namespace of that name and the pods 10.244.N.0/24. The control plane is its router, at 10.245.N.1.
# Killing the process in nodeN/pid powers it off. Creating nodeN/power-on boots it again, with only its disk left.
power_worker() {
  local name=node$1 group
  while true; do
    ip netns add "$name"
    ip link add "$name" up type veth peer name eth0 netns "$name"
    ip address add "10.245.$1.1/30" dev "$name"
    ip -n "$name" link set eth0 up
    ip -n "$name" address add "10.245.$1.2/30" dev eth0
    ip -n "$name" route add default via "10.245.$1.1"
    ip route add "10.244.$1.0/24" via "10.245.$1.2"
    (
      for group in /sys/fs/cgroup/*; do enter_cgroup "$group/$name"; done
      exec nsenter --net="/run/netns/$name" unshare --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$SELF" boot-worker "$1"
    ) &
    echo $! >"$name/pid"
    # The control plane reaches the worker's containerd through this link.
    ln -sfn "/proc/$!/root/run" "$name/run"
    wait $! || true
    until rm "$name/power-on" 2>/dev/null; do sleep 0.5; done
    for group in /sys/fs/cgroup/*; do until_ok find "$group/$name" -depth -type d -delete; done
    ip link delete "$name"
    ip netns delete "$name"
  done
}

# Runs inside a worker.
boot_worker() {
  cd "$STATE/node$1"
  NODE=10.244.$1.1
  isolate "node$1"
  sed "s|$STATE/cni|$PWD/cni|" ../containerd.toml >containerd.toml
  sed "s|$PODS|10.244.$1.0/24|" ../cni/pods.conflist >cni/pods.conflist
  start containerd --config containerd.toml
  until_ok ctr version
  join_cluster
  touch booted
  wait
}

isolate() {
  hostname "$1"
  mount -t tmpfs none /run
  mount --bind lib /var/lib
  mount --bind log /var/log
  # Shows the own network devices, and the own cgroups as the root.
  mount -t sysfs -o ro none /sys
  mount -t tmpfs none /sys/fs/cgroup
  while IFS=: read -r _ name _; do
    [ -n "$name" ] || continue
    mkdir "/sys/fs/cgroup/${name#name=}"
    mount -t cgroup -o "${name/#name=/none,name=}" cgroup "/sys/fs/cgroup/${name#name=}"
  done </proc/self/cgroup
  # Only /proc/sys/net can be written. The kubelet insists on six values of the whole machine, and reads them from plain files.
  mount --bind /proc/sys/net /proc/sys/net
  mount --rbind /proc/sys /proc/sys
  mount -o remount,bind,ro /proc/sys
  for key in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run) && echo "${key#*=}" >"$file"
    mount --bind -o ro "$file" "/proc/sys/${key%=*}"
  done
  mount --make-rshared /
  ip link set lo up
  ip link add cni0 address 02:00:00:00:00:01 up type bridge
  ip address add "$NODE/24" dev cni0
  ip route add $SERVICES dev cni0
}

configure() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens
  openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=kubernetes \
    -addext "subjectAltName=IP:$NODE,IP:${SERVICES%0/*}1" 2>/dev/null
  cat >kubeconfig <<END
{ apiVersion: v1, kind: Config, current-context: it, contexts: [{ name: it, context: { cluster: it, user: it } }],
  clusters: [{ name: it, cluster: { server: "https://$NODE:6443", certificate-authority: cert } }],
  users: [{ name: it, user: { token: "$token" } }] }
END
  sed -i '1i ---' kubeconfig
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause"
restrict_oom_score_adj = true # works without CAP_SYS_RESOURCE
disable_apparmor = true
cni = { bin_dir = "$CNI", conf_dir = "$STATE/cni" }
END
  cat >cni/pods.conflist <<END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [{ "type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": { "type": "host-local", "subnet": "$PODS" } }] }
END
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: [$DNS]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /run/flex
oomScoreAdj: 0
failSwapOn: false
failCgroupV1: false
# An image that is removed cannot be pulled again.
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 100Mi }
END
}

# Caches for 30 s, also that a name does not exist. Forwards nowhere: other names do not exist.
dns() {
  cat <<END
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: { name: coredns }
    data:
      Corefile: |
        cluster.local {
          errors
          ready
          kubernetes {
            ttl 30
          }
          cache 30
          loadbalance
        }
        . {
          template ANY ANY {
            rcode NXDOMAIN
          }
        }
  - apiVersion: v1
    kind: Service
    metadata: { name: kube-dns }
    spec:
      clusterIP: $DNS
      selector: { k8s-app: kube-dns }
      ports: [{ name: udp, port: 53, protocol: UDP }, { name: tcp, port: 53 }]
  - apiVersion: apps/v1
    kind: Deployment
    metadata: { name: coredns }
    spec:
      selector: { matchLabels: { k8s-app: kube-dns } }
      template:
        metadata: { labels: { k8s-app: kube-dns } }
        spec:
          dnsPolicy: Default
          nodeSelector: { kubernetes.io/hostname: node }
          tolerations: [{ key: node-role.kubernetes.io/control-plane }]
          securityContext: { runAsUser: 0 }
          volumes: [{ name: config, configMap: { name: coredns } }]
          containers:
            - name: coredns
              image: coredns
              imagePullPolicy: Never
              args: [-conf, /etc/coredns/Corefile]
              volumeMounts: [{ name: config, mountPath: /etc/coredns }]
              readinessProbe: { httpGet: { path: /ready, port: 8181 }, periodSeconds: 1 }
END
}

load_image() {
  local name=$1 user=$2 program=$3 work entry file word worker
  shift 3
  work=$(mktemp -d -p "$STATE") entry="\"/usr/local/bin/${program##*/}\""
  for word in ${ARGUMENTS:-}; do entry+=", \"$word\""; done
  mkdir -p "$work/root/app"
  for file in "$program:/usr/local/bin/${program##*/}" "$@"; do
    mkdir -p "$(dirname "$work/root${file#*:}")"
    # Python ignores bytecode if the time of its source has changed.
    cp -rLT --preserve=timestamps "${file%%:*}" "$work/root${file#*:}"
  done
  libraries() { find "$work/root" \( -name '*.node' -o -name '*.so' \) -exec ldd {} \; ; ldd "$program" || true; }
  for file in $(libraries 2>/dev/null | grep -o '/[^ ]*' | sort -u); do
    install -D "$file" "$work/root$file"
  done
  tar -cf "$work/layer.tar" -C "$work/root" --mode a+rX .
  cat >"$work/config.json" <<END
{ "os": "linux", "architecture": "$(dpkg --print-architecture)",
  "config": { "User": "$user:$user", "WorkingDir": "/app", "Entrypoint": [$entry] },
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -c-64)"] } }
END
  echo "[{ \"Config\": \"config.json\", \"RepoTags\": [\"$name:latest\"], \"Layers\": [\"layer.tar\"] }]" >"$work/manifest.json"
  import() { tar -cC "$work" manifest.json config.json layer.tar | inside ctr --address "$1/containerd/containerd.sock" -n k8s.io images import - >/dev/null; }
  import /run
  for worker in "$STATE"/node*; do
    [ -d "$worker" ] || continue
    until_ok test -e "$worker/booted"
    import "$worker/run"
  done
  rm -r "$work"
}

down() {
  local pid group
  [ -e "$STATE/cgroups" ] || return 0
  if pid=$(first); then kill -KILL "$pid"; fi
  while read -r group; do
    [ ! -d "$group" ] || until_ok find "$group" -depth -type d -delete
  done <"$STATE/cgroups"
  rm -rf --one-file-system "$STATE"
}

case ${1:-} in
  possible | check | up | down | boot) "$1" ;;
  boot-worker) boot_worker "$2" ;;
  load-image) load_image "${@:2}" ;;
  exec) inside "${@:2}" ;;
  *) sed -n '2,/^set/s/^# \?//p' "$SELF"; exit 2 ;;
esac
