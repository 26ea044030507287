#!/usr/bin/env bash
# Boots a Kubernetes in the current directory, for kubernetes.py: `kubernetes.sh run MACHINES`.
# It prints one line when it is up, and removes everything when its input ends. It needs root.
#
# A hub has the control plane and DNS, routes between the machines, and sees Services and names as
# a pod does. Each machine has a kubelet, containerd with the images in `images`, and kube-proxy.
# The hub and each machine have their own namespaces, and no route leads out. They see only a new
# subtree of the cgroups, and can change no kernel settings but those of their own networks.
set -euo pipefail
self=$(realpath "$0")
hub=10.200.0.1
if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then cgroup=v2; else cgroup=v1; fi

die() { echo "kubernetes.sh: $*" >&2; exit 1; }
daemon() { "$@" &>>"$1.log" </dev/null & }
await() {
  local end=$((SECONDS + TIMEOUT))
  until "$@" &>/dev/null; do
    ((SECONDS < end)) || die "gave up waiting for: $*"
    sleep 0.5
  done
}

# --- confinement -------------------------------------------------------------------------------

# Prints the controllers of each v1 hierarchy, and this process's cgroup in it.
hierarchies() { sed -En 's/^[0-9]+:([^:]+):/\1 /p' /proc/self/cgroup; }

# Prints the cgroups in which this process may create others.
parents() {
  if [[ $cgroup == v1 ]]; then
    hierarchies | sed -E 's|^(name=)?([^ ]+) |/sys/fs/cgroup/\2|'
  else
    sed -En 's|/init$||; s|^0::|/sys/fs/cgroup|p' /proc/self/cgroup
  fi
}

# With v2, only a cgroup without processes can pass its controllers on. So its only one moves down.
vacate() {
  mkdir "$1/init"
  echo "$BASHPID" >"$1/init/cgroup.procs"
  sed -E 's/[^ ]+/+&/g' "$1/cgroup.controllers" >"$1/cgroup.subtree_control"
}

# isolate NAME WORD...: becomes this script with these words, in new cgroups and namespaces.
isolate() {
  local parent file
  for parent in $(parents); do
    mkdir "$parent/$1"
    for file in cpuset.cpus cpuset.mems; do
      if [[ $cgroup == v1 && -e $parent/$file ]]; then cat "$parent/$file" >"$parent/$1/$file"; fi
    done
    echo "$BASHPID" >"$parent/$1/cgroup.procs"
  done
  exec unshare --cgroup "$self" _unshare "$parent/$1" "${@:2}"
}

# In new namespaces: hides the other cgroups, and makes the kernel's settings read-only.
confine() {
  local controllers
  [[ $$ == 1 ]] || die "run this only as: kubernetes.sh run MACHINES"
  umount --lazy /sys
  mount -t sysfs -o ro sysfs /sys
  if [[ $cgroup == v2 ]]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
  else
    mount -t tmpfs tmpfs /sys/fs/cgroup
    hierarchies | while read -r controllers _; do
      mount --mkdir -t cgroup -o "${controllers/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
  fi
  mount --bind /proc/sys /proc/sys
  mount --bind /proc/sys/net /proc/sys/net
  mount -o remount,bind,ro /proc/sys
  mount -t tmpfs tmpfs /run
  ip link set lo up
  echo 1 >/proc/sys/net/ipv4/ip_forward
}

# --- the hub -----------------------------------------------------------------------------------

proxy() {
  daemon kube-proxy --kubeconfig="$KUBECONFIG" --hostname-override="$1" --oom-score-adj=0 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
}

control_plane() {
  local token etcd=http://127.0.0.1:2379
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api -addext "subjectAltName=IP:$hub" \
    -keyout api.key -out api.crt 2>/dev/null
  token=$(openssl rand -hex 16)
  install -m 600 /dev/stdin tokens.csv <<<"$token,admin,admin,system:masters"
  install -m 600 /dev/stdin "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$hub:6443", certificate-authority: $PWD/api.crt}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test, namespace: $NAMESPACE}}]
current-context: test
END
  daemon etcd --data-dir=/run/etcd --listen-client-urls=$etcd --advertise-client-urls=$etcd
  # The gate gives pods their machine's zone, as 1.35 does by default.
  daemon kube-apiserver --etcd-servers=$etcd --advertise-address=$hub --tls-cert-file=api.crt \
    --tls-private-key-file=api.key --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-account-key-file=api.key --service-account-signing-key-file=api.key \
    --service-account-issuer=test --service-cluster-ip-range=10.96.0.0/24 \
    --kubelet-preferred-address-types=InternalIP --feature-gates=PodTopologyLabelsAdmission=true
  await curl -fsS --cacert api.crt "https://$hub:6443/readyz"
  # The chart's policies know the controllers by their accounts.
  daemon kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
    --use-service-account-credentials --service-account-private-key-file=api.key --root-ca-file=api.crt \
    --flex-volume-plugin-dir=/run/flex --horizontal-pod-autoscaler-sync-period=2s
  daemon kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
}

# Answers live for 30 s, as with kubeadm.
dns() {
  cat >Corefile <<END
cluster.local {
  bind $hub
  errors
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG test
    ttl 30
  }
  cache 30
  loadbalance
}
. {
  bind $hub
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END
  daemon coredns -conf Corefile
  printf 'nameserver %s\nsearch cluster.local\noptions ndots:3\n' $hub >resolv.conf
  # With systemd-resolved, the file is a link into /run, which is new here.
  if [[ $(realpath -m /etc/resolv.conf) == /run/* ]]; then install -D /dev/null "$(realpath -m /etc/resolv.conf)"; fi
  mount --bind resolv.conf /etc/resolv.conf
}

has_own_network() { [[ ! /proc/$1/ns/net -ef /proc/self/ns/net ]]; }
are_ready() { [[ $(kubectl get nodes --no-headers | grep -c ' Ready') == "$1" ]]; }

add_machine() {
  mkdir "m$1"
  (cd "m$1" && isolate "m$1" _machine "$@") &>"m$1/machine.log" </dev/null &
  await has_own_network $!
  ip link add "m$1" type veth peer name eth0 netns $!
  ip address add "10.200.$1.1/24" dev "m$1"
  ip link set "m$1" up
  ip route add "10.244.$1.0/24" via "10.200.$1.2"
}

hub() {
  local number
  confine
  ip link add hub type bridge
  ip address add $hub/24 dev hub
  ip link set hub up
  ip route add 10.96.0.0/24 dev hub
  control_plane
  dns
  for number in $(seq "$1"); do add_machine "$number" "$1"; done
  await are_ready "$1"
  if (($1 > 0)); then proxy m1; fi
  echo "cgroup $cgroup"
  cat >/dev/null
}

# --- a machine ---------------------------------------------------------------------------------

configure_machine() {
  cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24", "routes": [{"dst": "10.0.0.0/8"}]}}]}
END
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$(dirname "$(command -v ptp)")", conf_dir = "$PWD/cni"}
END
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
protectKernelDefaults: true
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$hub]
clusterDomain: cluster.local
resolvConf: ""
oomScoreAdj: 0
failSwapOn: false
volumePluginDir: /run/flex
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
END
}

# machine NUMBER COUNT
machine() {
  local setting image zone=
  confine
  hostname "m$1"
  mkdir lib log cni
  mount --bind lib /var/lib
  mount --bind log /var/log
  mount --bind /dev/null /dev/kmsg
  # The kubelet insists on these. It finds them in private files.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"/run/${setting//\//.}"
    if [[ -e /proc/sys/${setting%=*} ]]; then mount --bind "/run/${setting//\//.}" "/proc/sys/${setting%=*}"; fi
  done
  mount --make-rshared /
  await ip link set eth0 up
  ip address add "10.200.$1.2/24" dev eth0
  ip route add 10.0.0.0/8 via "10.200.$1.1"
  configure_machine "$1"
  daemon containerd --config containerd.toml
  await test -S /run/containerd/containerd.sock
  for image in ../images/*; do ctr --namespace k8s.io images import "$image"; done
  # Nodes that all share one zone would be a problem for `doctor`.
  if (($2 > 1)); then zone=topology.kubernetes.io/zone=z$1; fi
  daemon kubelet --config=kubelet.yaml --kubeconfig="$KUBECONFIG" --node-ip="10.200.$1.2" \
    --node-labels="$zone" --housekeeping-interval=60s
  proxy "m$1"
  wait
}

# --- outside the namespaces --------------------------------------------------------------------

remove() {
  local parent
  if [[ $(jobs -pr) ]]; then kill -KILL $! || true; fi
  for parent in $(parents); do
    if [[ -d $parent/kubernetes-$$ ]]; then await find "$parent/kubernetes-$$" -depth -type d -delete; fi
  done
}

run() {
  local controller
  if [[ $cgroup == v2 ]]; then
    for controller in cpu memory pids; do
      grep -qw $controller "$(parents)/cgroup.subtree_control" ||
        die "$(parents) does not pass the controller $controller on. Run this on a machine with systemd"
    done
  fi
  trap remove EXIT
  isolate "kubernetes-$$" _hub "$1" <&0 &
  echo $! >hub.pid
  wait $!
}

case ${1:-} in
  run)
    # With v2, the caller's cgroup passes no controller on. A scope in its slice ends with us.
    if [[ $cgroup == v2 && -d /run/systemd/system ]]; then
      exec systemd-run --quiet --scope --slice-inherit --collect --property=Delegate=yes "$self" _scope "$2"
    fi
    run "$2"
    ;;
  _scope)
    vacate "$(parents)"
    run "$2"
    ;;
  _unshare)
    if [[ $cgroup == v2 ]]; then vacate "$2"; fi
    exec unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc "$self" "${@:3}"
    ;;
  _hub) hub "$2" ;;
  _machine) machine "$2" "$3" ;;
  *) die "usage: kubernetes.sh run MACHINES" ;;
esac
