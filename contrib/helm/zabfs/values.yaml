# docs/use/KUBERNETES.md explains these values.

image:
  # scripts/image builds it under this name.
  repository: localhost/zabfs
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The beginning of the objects' names; the default is the release's. It cannot be changed later.
fullnameOverride: ""
# The name of the CSIDriver. A second release needs another name, and another name for its StorageClass.
driverName: csi.zabfs
# The cluster's directory that has the volumes. With the chart's own servers, it cannot be changed later.
volumeRoot: /volumes
kubeletDir: /var/lib/kubelet
clusterDomain: cluster.local
# With File, kubelet gives every file of a volume to a pod's fsGroup. With None, it changes nothing.
fsGroupPolicy: File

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
  # Let servers on empty disks begin a cluster although PersistentVolumes of this driver exist.
  allowNewCluster: false
  authority:
    # Raising this replaces the certificate authority.
    generation: 0
    # Its key is stolen: the cluster stops until the pods have their new certificates, and mounts lose their sessions.
    compromised: false
    # Hosts and certificates that the rotation does not wait for.
    without: []
  # Of each of the two servers. They request 250m and 256Mi unless this has a request or a limit for that resource.
  resources: {}
  priorityClassName: system-cluster-critical
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  # Whatever this says, no two share a node.
  affinity: {}
  topologySpreadConstraints: []

storageClass:
  create: true
  name: zabfs
  isDefault: false
  reclaimPolicy: Delete
  volumeBindingMode: Immediate
  # pool, cache, snapshots and inodes.
  parameters: {}
  mountOptions: []
  # always for databases, or off. Empty follows the cluster's setting write_through.
  writeThrough: ""

# The controller. All but replicas and topologySpreadConstraints also applies to the updater and the setup Job.
controller:
  replicas: 2
  # The default requests are 50m and 64Mi.
  resources: {}
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  # The default prefers different nodes.
  affinity: {}
  topologySpreadConstraints: []

# The node plugin and the mounter.
node:
  # Evict pods whose mount has died or lost its volume for one node, if a controller replaces them.
  evictPods: false
  # Where mounts save work that they could not commit.
  rescueDir: /var/lib/zabfs-rescue
  # How long a mounter that was deleted waits for the pods that use its mounts.
  mounterGraceSeconds: 86400
  # Of the node plugin. The default requests are 50m and 64Mi.
  resources: {}
  # For all mounts of a node; an idle one takes about 7 MiB. Reaching a limit would kill them all: use the mount option memory=.
  mounterRequests: {cpu: 100m, memory: 256Mi}
  priorityClassName: system-node-critical
  podLabels: {}
  podAnnotations: {}
  # Narrowing this deletes the mounters on the other nodes.
  nodeSelector: {}

metrics:
  # Make a PodMonitor for the Prometheus Operator.
  podMonitor: false
