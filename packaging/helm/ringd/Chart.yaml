apiVersion: v2
name: ringd
description: An etcd v3 server whose cluster forms, repairs and resizes itself
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd]
