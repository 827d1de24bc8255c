# An image with your script, PyTorch and the evershard package. Required.
image: ""
imagePullPolicy: ""  # Empty: Kubernetes' default.
imagePullSecrets: []

# What each rank runs, such as [python, train.py, --epochs=3]. The chart puts torchrun before it. Required.
command: []

# Each host is a pod.
hosts: 1
ranksPerHost: 1
# Further pods with the same resources. Each waits to take the place of a lost host.
spares: 0

# Of each pod, such as {limits: {nvidia.com/gpu: 8, memory: 256Gi}}.
resources: {}

# How often a pod restarts its failed ranks before the pod itself fails.
maxRestarts: 3
# How often each pod may be replaced, on average, before the Job fails. Evictions and lost machines count too.
# With spares, a pod that its machine has rejected does not.
maxReplacements: 20
# The time for which Kubernetes keeps a pod on a machine that it has found unreachable or not ready.
lostMachineSeconds: 15
# The time in which an evicted pod must upload its local state. Before PyTorch 2.12, torchrun may allow only 30 s.
terminationGracePeriodSeconds: 60
# More options of torchrun, such as [--tee=3].
torchrunArgs: []

# The script finds the servers in $EVERSHARD_ENDPOINTS. Empty: the release `evershard` in this namespace.
endpoints: ""
# An existing secret.
secret: evershard-train  # ca.crt, token

# Fields that replace the chart's. By default runAsUser, runAsGroup and fsGroup are 10001.
podSecurityContext: {}
# Leaves out those three ids, for a cluster that assigns them itself, such as OpenShift.
assignedIds: false

# The pods always prefer different machines, so that a spare is not lost with its host.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
runtimeClassName: ""
serviceAccountName: ""

env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}

# Merged into the spec of each pod, such as {hostNetwork: true}. An object in a list merges into the one with its name, or
# is appended. The chart's container is named torchrun.
podSpec: {}
