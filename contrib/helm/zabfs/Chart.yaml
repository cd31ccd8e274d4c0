apiVersion: v2
name: zabfs
description: Shared volumes with quotas, snapshots and locks, from a zabfs cluster
type: application
version: 0.1.5
appVersion: 0.1.5
kubeVersion: ">=1.28.0-0"
