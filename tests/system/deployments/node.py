"""One Kubernetes node: containerd, the control plane, a kubelet and CoreDNS."""

import json
import shutil

from tests.system.deployments.commands import retry, run
from tests.system.deployments.debian import DEBIAN
from tests.system.deployments.installation import INSTALLED
from tests.system.deployments.machine import Machine

PROGRAMS = (
    *("kubeadm", "kubectl", "kubelet", "coredns"),
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler"),
)
ADDRESS, POD_NETWORK = "10.0.0.1", "10.244.0.0/22"
CONFIG, PKI = "/etc/kubernetes", "/etc/kubernetes/pki"
ADMIN = f"{CONFIG}/super-admin.conf"

CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/shop:latest"  # its command only sleeps
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
cni.bin_dir = "/usr/lib/cni"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options.BinaryName = "crun"
"""
BRIDGE = {
    "type": "bridge",
    "bridge": "pods",
    "isDefaultGateway": True,
    "ipam": {"type": "host-local", "subnet": POD_NETWORK},
}
KUBEADM = f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: {ADDRESS}}}
nodeRegistration: {{name: node, criSocket: "unix:///run/containerd/containerd.sock"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.0
encryptionAlgorithm: ECDSA-P256
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"x509": {"clientCAFile": f"{PKI}/ca.crt"}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "syncFrequency": "5s",  # how soon a pod sees a renewed certificate
    # The node is unprivileged, and has neither resource controllers nor a disk of its own.
    "featureGates": {"KubeletInUserNamespace": True},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
}
COREFILE = f"""
.:53 {{
    bind {ADDRESS}
    kubernetes cluster.local {{
        kubeconfig {ADMIN} kubernetes-super-admin@kubernetes
    }}
    loadbalance
}}
"""
API_SERVER = f"""
    kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={ADDRESS}
    --service-cluster-ip-range=10.96.0.0/12 --authorization-mode=Node,RBAC
    --client-ca-file={PKI}/ca.crt --tls-cert-file={PKI}/apiserver.crt
    --tls-private-key-file={PKI}/apiserver.key --kubelet-preferred-address-types=InternalIP
    --kubelet-client-certificate={PKI}/apiserver-kubelet-client.crt
    --kubelet-client-key={PKI}/apiserver-kubelet-client.key --service-account-issuer=test
    --service-account-key-file={PKI}/sa.pub --service-account-signing-key-file={PKI}/sa.key
"""
ONE_INSTANCE = f"--kubeconfig={ADMIN} --leader-elect=false --secure-port=0"


class Node(Machine):
    def __init__(self, workspace):
        super().__init__("node", ADDRESS, workspace, DEBIAN / "root", is_privileged=False)
        for name in PROGRAMS:
            shutil.copy(shutil.which(name), self.root / "usr/local/bin")
        for name in ("shop.tar", "store.tar"):
            shutil.copy(INSTALLED / name, self.root)

    def start(self):
        """Boot the node, and wait until it can run pods."""
        self.boot()
        run("ip", "route", "add", POD_NETWORK, "via", ADDRESS)
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE]}
        self.write("/etc/cni/net.d/10-pods.conflist", json.dumps(network))
        self.write("/etc/containerd/config.toml", CONTAINERD)
        self.write(f"{CONFIG}/kubeadm.yaml", KUBEADM)
        self.write(f"{CONFIG}/kubelet.yaml", json.dumps(KUBELET))
        self.write(f"{CONFIG}/Corefile", COREFILE)
        for phase in ("certs", "kubeconfig"):
            self.shell(f"kubeadm init phase {phase} all --config {CONFIG}/kubeadm.yaml")
        self.shell(f"install -D {ADMIN} ~/.kube/config")
        self._serve("containerd")
        self._serve("etcd --data-dir /var/lib/test-etcd --unsafe-no-fsync")
        self._serve(API_SERVER)
        retry(lambda: self.shell("ctr version"), "containerd runs")
        self.shell("for each in /shop.tar /store.tar; do ctr -n k8s.io images import $each; done")
        retry(lambda: self.shell("kubectl get --raw /readyz"), "the API server is ready")
        self._serve(
            f"kube-controller-manager {ONE_INSTANCE} --root-ca-file={PKI}/ca.crt "
            f"--service-account-private-key-file={PKI}/sa.key"
        )
        self._serve(f"kube-scheduler {ONE_INSTANCE}")
        self._serve(
            f"kubelet --config={CONFIG}/kubelet.yaml --kubeconfig={CONFIG}/kubelet.conf "
            f"--node-ip={ADDRESS}"
        )
        self._serve(f"coredns -conf {CONFIG}/Corefile")
        ready = "kubectl wait --for=condition=Ready node/node; kubectl get serviceaccount default"
        retry(lambda: self.shell(ready), "the node is ready")

    def _serve(self, command):
        words = command.split()
        options = "-p Delegate=yes -p Restart=always -p RestartSec=2"
        self.shell(f"systemd-run --unit test-{words[0]} {options} {' '.join(words)}")

    def apply(self, *objects):
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.shell("kubectl apply -f -", input=json.dumps(listed))
