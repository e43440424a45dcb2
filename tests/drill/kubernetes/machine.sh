#!/bin/bash
# Process 1 of the drill's namespaces: runs a Kubernetes of one machine in the current folder, until its input closes.
# The network namespace has no way out, and the writes to system folders go to overlays.
set -eu
[[ $$ == 1 ]] || { echo "lab.py starts this script in new namespaces" >&2; exit 2; }
cgroup=$1 python=$2
hostname machine-1
mount -t tmpfs none /run
for folder in /var/log /var/lib /etc /opt /usr/libexec; do
  overlay=$PWD/overlays$folder
  mkdir -p "$overlay"/{upper,work}
  mount -t overlay overlay -o "lowerdir=$folder,upperdir=$overlay/upper,workdir=$overlay/work" $folder
done
rm -f /etc/resolv.conf
echo 'nameserver 127.0.0.1' > /etc/resolv.conf
printf '127.0.0.1 localhost machine-1\n::1 localhost\n' > /etc/hosts
printf 'nameserver 10.27.0.53\nsearch default.svc.cluster.local cluster.local\n' > /etc/resolv.conf.pods
# The kubelet would change these settings for the whole machine, so it gets private files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" > "$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

ip link set lo up
ip link add node0 type bridge
ip address add 10.27.0.1/24 dev node0
ip address add 10.27.0.53/32 dev node0
ip link set node0 up
ip route add 10.27.96.0/24 dev node0
sysctl -qw net.ipv4.ip_forward=1

mkdir cni log
openssl genrsa -out accounts.key 2048
token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" > tokens.csv
cat > "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: drill
clusters: [{name: drill, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: drill, context: {cluster: drill, user: admin}}]
END
cat > containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/pause:1"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
cat > cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.27.1.0/24"}]]}}]}
END
cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
enforceNodeAllocatable: []
clusterDNS: [10.27.0.53]
clusterDomain: cluster.local
resolvConf: ""
syncFrequency: 10s
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
END

start() { "$@" > "log/$(basename "$1").log" 2>&1 < /dev/null & }
start containerd --config containerd.toml
start etcd --data-dir /run/etcd --log-level error
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --advertise-address 10.27.0.1 \
  --token-auth-file tokens.csv --authorization-mode RBAC --service-cluster-ip-range 10.27.96.0/24 \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
  --service-account-issuer https://kubernetes.default.svc --kubelet-preferred-address-types InternalIP
timeout 300 sh -c 'until kubectl get --raw /readyz > /dev/null 2>&1; do sleep 2; done'
start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
  --service-account-private-key-file accounts.key --root-ca-file certificates/apiserver.crt --node-monitor-grace-period 10m
start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
start kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --root-dir "$PWD/kubelet" --node-ip 10.27.0.1
start kube-proxy --kubeconfig "$KUBECONFIG" --conntrack-max-per-core 0 --oom-score-adj 0 --cluster-cidr 10.27.1.0/24
start kubectl proxy
start "$python" "$(dirname "$0")/add_ons.py"
ctr --namespace k8s.io images import images.tar
kubectl wait node/machine-1 --for create --timeout 5m
kubectl wait node/machine-1 --for condition=Ready --timeout 5m
kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
kubectl apply -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: folders, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: drill.example/folders
allowVolumeExpansion: true
END
touch ready
cat
