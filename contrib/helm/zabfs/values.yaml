# docs/use/KUBERNETES.md explains these values.

image:
  # scripts/image builds it under this name.
  repository: localhost/zabfs
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of the CSIDriver. A second release needs another name, and another name for its StorageClass.
driverName: csi.zabfs
# The cluster's directory that has the volumes. With the chart's own servers, it cannot be changed later.
volumeRoot: /volumes
kubeletDir: /var/lib/kubelet
clusterDomain: cluster.local

# An existing cluster. Without its servers, the chart runs its own.
cluster:
  # The metadata servers, each as HOST or HOST:PORT.
  servers: []
  # Secrets with ca.pem, cert.pem and key.pem. The defaults are RELEASE-controller and RELEASE-node.
  controllerSecret: ""
  nodeSecret: ""

# The chart's own servers: one pod per node, with a metadata server and a data server.
servers:
  # This, the class and the size cannot be changed later.
  replicas: 3
  # The class of their disks, which should be local. The default is Kubernetes' default class.
  storageClassName: ""
  size: 100Gi
  # Further flags of `zabfs metadata-server` and `zabfs data-server`.
  metadataFlags: []
  dataFlags: []
  # An image with tar, such as busybox:stable. While it is set, the pods run no server, so that their metadata can be restored.
  rescueImage: ""
  resources: {}
  nodeSelector: {}
  tolerations: []

storageClass:
  create: true
  name: zabfs
  isDefault: false
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
  # pool, cache, snapshots and inodes.
  parameters: {}
  mountOptions: []

controller:
  replicas: 2
  resources: {}
  nodeSelector: {}
  tolerations: []

# The node plugin and the mounter.
node:
  # Evict pods whose mount has died, if a controller replaces them.
  evictPods: false
  # Where mounts save work that they could not commit.
  rescueDir: /var/lib/zabfs-rescue
  # How long a mounter that was deleted waits for the pods that use its mounts.
  mounterGraceSeconds: 86400
  # Of the node plugin. The mounter has no limit, because reaching it would kill every mount: use the mount option memory=.
  resources: {}
  nodeSelector: {}

metrics:
  # Make a PodMonitor for the Prometheus Operator.
  podMonitor: false
