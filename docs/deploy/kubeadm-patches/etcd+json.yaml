# Lets ringd convert etcd's data at its start: after a migration, and after a restore with etcd's own etcdutl.
- op: add
  path: /spec/containers/0/command/-
  value: --ringd-adopt-etcd-data=true
