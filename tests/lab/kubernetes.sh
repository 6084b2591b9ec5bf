#!/bin/sh
# On a lab node, `kubernetes.sh image` makes localhost/busybox:lab.
# `kubernetes.sh cluster ADDRESS` then starts a one-node cluster.
set -eu
mkdir -p /srv/k8s
cd /srv/k8s

if [ "$1" = image ]; then
    # With cgroup v1, this is the node's own directory of mounts.
    if mount -t tmpfs | grep -q ' /sys/fs/cgroup '; then
        mount -o remount,rw /sys/fs/cgroup
    fi
    for mount in /sys/fs/cgroup /sys/fs/cgroup/*/; do
        mount -o remount,bind,rw "${mount%/}" 2>/dev/null || true
    done
    printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' \
        >/etc/containers/storage.conf
    cat >/etc/containers/containers.conf <<'EOF'
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
EOF
    mkdir -p image/bin image/tmp
    chmod 1777 image/tmp
    cp /bin/busybox /usr/bin/catatonit image/bin/
    chroot image /bin/busybox --install -s /bin
    tar -C image -c . |
        podman import --quiet --change 'CMD ["/bin/catatonit", "-P"]' --change 'ENV PATH=/bin' - localhost/busybox:lab
    exit
fi

address=$2
start() {
    systemd-run --quiet --unit="$1" --same-dir --setenv=GOGC=400 --property=Restart=always --property=RestartSec=2 "$@"
}

# The kubelet wants these values, but the kernel is the host's.
# It gets private files, and protectKernelDefaults forbids writing.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate -subj /CN=lab \
    -addext "subjectAltName=IP:$address" 2>/dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens
cat >kubeconfig <<EOF
current-context: lab
contexts: [{name: lab, context: {cluster: lab, user: lab}}]
clusters:
  - name: lab
    cluster: {server: "https://$address:6443", certificate-authority-data: $(base64 -w0 certificate)}
users: [{name: lab, user: {token: "$token"}}]
EOF
start etcd --data-dir=/run/etcd --unsafe-no-fsync --log-level=error
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --tls-cert-file=certificate --tls-private-key-file=key \
    --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=198.19.250.0/24 \
    --service-account-issuer=lab --service-account-key-file=certificate --service-account-signing-key-file=key \
    --kubelet-preferred-address-types=InternalIP

# Overlays cannot be nested, and a node may not lower an OOM score.
cat >/etc/containerd/config.toml <<'EOF'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:lab"
restrict_oom_score_adj = true
disable_apparmor = true
containerd.snapshotter = "native"
cni.bin_dir = "/usr/lib/cni"
EOF
mkdir -p /etc/cni/net.d /var/lib/containerd /var/lib/kubelet
cat >/etc/cni/net.d/10-lab.conflist <<'EOF'
{"cniVersion": "1.0.0", "name": "lab",
 "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": "198.19.251.0/24"}}]}
EOF
systemctl stop containerd
mount -t tmpfs -o size=2g none /var/lib/containerd
mount -t tmpfs -o size=2g none /var/lib/kubelet
systemctl start containerd
podman save --quiet localhost/busybox:lab | ctr --namespace k8s.io images import --snapshotter native -

ln -s /dev/null /dev/kmsg # the kubelet insists on a kernel log
cat >kubelet.yaml <<'EOF'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
protectKernelDefaults: true
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
evictionHard: {memory.available: 1Mi}
EOF
until kubectl --kubeconfig=kubeconfig get --raw=/readyz >/dev/null 2>&1; do
    sleep 2
done
start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
    --controllers=job,garbagecollector,namespace,serviceaccount,resourcequota,nodelifecycle,podgc
start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip="$address"
kubectl --kubeconfig=kubeconfig wait --timeout=300s --for=create "node/$(hostname)"
kubectl --kubeconfig=kubeconfig wait --timeout=300s --for=condition=Ready "node/$(hostname)"
