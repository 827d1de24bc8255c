# The server target of deploy/Dockerfile, with its tag. Required.
image: ""
imagePullPolicy: ""  # Empty: Kubernetes' default.
imagePullSecrets: []

# Pod N is node N + 1.
nodes: 3
# To lower `nodes`, run `evershardctl node remove` for each node that goes, and list their ids here.
removedNodes: []

# Used only when the cluster forms. With 0 shards, it never forms by itself.
bootstrap:
  shards: 8
  replicas: 3

# Existing secrets. The chart mounts only the keys named here.
secrets:
  tls: evershard-tls        # tls.crt, tls.key, ca.crt
  access: evershard-access  # access.toml

# Checkpoints are read and written only under these URLs. The default needs checkpointClaim.
# Runs keep their recovery points in recovery-points/ of the first writable one, unless config has a checkpoint_target.
checkpointPrefixes:
  - file:///checkpoints
# An existing ReadWriteMany claim, which every pod mounts at /checkpoints.
checkpointClaim: ""

# Objects for the Prometheus operator.
monitoring:
  podMonitor: false
  secret: evershard-read  # ca.crt, token
  alerts: false           # The rules cover every cluster that a Prometheus scrapes, so one release is enough.
  labels: {}              # Those by which your Prometheus selects monitors and rules.

# The Service RELEASE-client. Workers must also reach each pod by its own name, so another type serves the dashboard.
service:
  type: ""  # Empty: ClusterIP.
  annotations: {}

# `helm test` checks the cluster's health with these credentials, and that the pods can write to checkpointClaim.
test:
  secret: evershard-train  # ca.crt, token

# More server settings, by their TOML keys, such as `memory_budget: 12GiB`.
# The pods' grace period is 60 s, or more if stop_wait_seconds and stop_flush_seconds need it here.
config: {}

# Neither value can change in a plain upgrade. docs/operations/kubernetes.md shows how to grow the volumes.
storage:
  size: 100Gi
  className: ""  # Empty: the default class.

# The default memory budget follows the memory limit. Thread counts follow the CPU limit, or else the request.
resources:
  requests:
    cpu: "2"
    memory: 8Gi
  limits:
    memory: 8Gi

# The zones of pods 0, 1, and so on. A pod that is not listed uses its label topology.kubernetes.io/zone.
zones: []
# DoNotSchedule enforces an even spread, and needs a zone label on every machine.
zoneSpread: ScheduleAnyway
# Turn this off only for trials: a machine with two nodes can take a majority down.
oneNodePerMachine: true
affinity: {}  # In addition to the rule above.
nodeSelector: {}
tolerations: []
priorityClassName: ""

# The pause after each pod of a rolling update. It lets DNS caches learn the pod's new address.
# Before Kubernetes 1.34, the chart instead keeps each pod unready for this long after it starts.
minReadySeconds: 30
clusterDomain: cluster.local

# Fields that replace the chart's, for all of its pods. By default runAsUser, runAsGroup and fsGroup are 10001.
podSecurityContext: {}
# Leaves out those three ids, for a cluster that assigns them itself, such as OpenShift.
assignedIds: false

# For bucket credentials and further volumes.
serviceAccountName: ""
env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}

# A torchrun job in one pod, rendered only if it has an image: the worker target of deploy/Dockerfile.
# For your own jobs, use the chart evershard-job.
example:
  image: ""
  secret: evershard-train  # ca.crt, token
  workers: 2
  steps: 100
  backoffLimit: 100  # Counts failures and evictions.
  fresh: false       # Each new Job discards the earlier training, once. The token then needs the admin role.
