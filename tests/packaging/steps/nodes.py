"""Makes Kubernetes nodes of test machines, with images of local programs instead of a registry."""

import hashlib
import io
import json
import shutil
import subprocess
import tarfile
from pathlib import Path

from machines import PATH, TOOLS, Machine, host
from pages import ROOT

AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"

# The health check of `kubeadm upgrade` runs it with -v, and expects it to end.
PAUSE = """
#include <string.h>
#include <unistd.h>
int main(int count, char **args) {
    while (count < 2 || strcmp(args[1], "-v")) pause();
}
"""

KUBELET_UNIT = """
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS \\
  --kubeconfig=/etc/kubernetes/kubelet.conf \\
  --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf
Restart=always
RestartSec=2
StartLimitInterval=0
[Install]
WantedBy=multi-user.target
"""

# A node is ready only if it has a network for pods.
POD_NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [{"type": "bridge", "ipam": {"type": "host-local", "subnet": "198.51.100.0/24"}}],
}


def add_file(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode = len(content), 0o755
    archive.addfile(entry, io.BytesIO(content))


def write_image(target: Path, name: str, command: str, program: Path, *links: str) -> None:
    """Writes an image in the format of `docker save`, with one program and its libraries.

    With `links`, which are more names of the program, it is the default command and no entry point.
    """
    # The shell adds the loader, which some programs need although ldd calls them static.
    found = subprocess.run(["ldd", program, "/bin/sh"], capture_output=True, text=True).stdout
    libraries = {it for it in found.split() if it.startswith("/") and not it.endswith(":")}
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as files:
        add_file(files, f"usr/local/bin/{command}", program.read_bytes())
        add_file(files, AUTHORITIES[1:], Path(AUTHORITIES).read_bytes())
        for link in links:
            entry = tarfile.TarInfo(f"usr/local/bin/{link}")
            entry.type, entry.linkname = tarfile.SYMTYPE, command
            files.addfile(entry)
        for library in sorted(libraries):
            add_file(files, library[1:], Path(library).read_bytes())
    digest = hashlib.sha256(layer.getvalue()).hexdigest()
    config = {
        "os": "linux",
        "architecture": host("dpkg", "--print-architecture").strip(),
        "config": {"Env": [f"PATH={PATH}"], "Cmd" if links else "Entrypoint": [command]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    with tarfile.open(target, "w") as image:
        add_file(image, "layer.tar", layer.getvalue())
        add_file(image, "config.json", json.dumps(config).encode())
        add_file(image, "manifest.json", json.dumps(manifest).encode())


def fill_srv(srv: Path, ringd_image: Path, kubernetes: Path, version: str) -> None:
    """Collects the files that the nodes need."""
    shutil.copy(ringd_image, srv / "ringd-image.tar")
    shutil.copytree(ROOT / "docs/deploy", srv / "docs/deploy")
    shutil.copy(TOOLS / "etcdutl-3.6", srv / "etcdutl")
    for name in ("kubeadm", "kubelet", "kubectl"):
        shutil.copy(kubernetes / name, srv)
    (srv / "pause.c").write_text(PAUSE)
    host("cc", "-static", "-o", srv / "pause", srv / "pause.c")
    (srv / "images").mkdir()
    programs = {"etcd": TOOLS / "etcd-3.6", "pause": srv / "pause"}
    if not (kubernetes / "coredns").exists():
        # `kubeadm upgrade` needs the deployment of CoreDNS, but no DNS.
        programs["coredns"] = srv / "pause"
    listing = host(srv / "kubeadm", "config", "images", "list", "--kubernetes-version", version)
    for name in listing.split():
        command = name.rsplit("/", 1)[1].split(":")[0]
        if command != "kube-proxy":
            program = programs.get(command, kubernetes / command)
            write_image(srv / "images" / f"{command}.tar", name, command, program)
        if command == "pause":
            (srv / "containerd.toml").write_text(
                'version = 2\n[plugins."io.containerd.grpc.v1.cri"]\n'
                f'sandbox_image = "{name}"\nrestrict_oom_score_adj = true\n'
                'disable_apparmor = true\ncni.bin_dir = "/usr/lib/cni"\n'
            )


def install(node: Machine) -> None:
    node.write("/etc/systemd/system/kubelet.service", KUBELET_UNIT)
    node.write("/etc/cni/net.d/pods.conflist", json.dumps(POD_NETWORK))
    node.run("""
        ln -s /srv/kubeadm /srv/kubelet /srv/kubectl /srv/etcdutl /usr/local/bin/
        ln -s /srv/ringd-image.tar /srv/docs .
        cp /srv/containerd.toml /etc/containerd/config.toml
        echo 1 >/proc/sys/net/ipv4/ip_forward
        systemctl enable --now containerd
        systemctl enable kubelet
        for image in /srv/images/*; do ctr -n k8s.io images import "$image"; done
        """)
