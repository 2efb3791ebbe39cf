# For `kubeadm init`, `join` and `upgrade` with `--patches DIR`, where DIR is the folder of this file: every manifest that
# kubeadm writes for etcd then names the image of ringd.
spec:
  containers:
    - name: etcd
      image: ringd:0.3.0
