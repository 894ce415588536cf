# docs/operations/kubernetes.md explains these values.

image:
  # The image that `docker build -t aklight .` builds, in a registry that the nodes can reach.
  repository: aklight
  # If this is empty, the chart's appVersion is the tag.
  tag: ""
# These two apply to all pods. A secret is given as in [{name: registry-login}].
imagePullPolicy: IfNotPresent
imagePullSecrets: []

clusterDomain: cluster.local

# The address of the web UI in login links and notifications.
publicUrl: http://localhost:7070

# Required: the name of a Secret whose entry cluster.secret has 32 random bytes in base64. Keys and encrypted settings
# depend on it, so the chart never creates or changes it. This creates one:
#   openssl rand -base64 32 | kubectl create secret generic aklight-secret --from-file=cluster.secret=/dev/stdin
existingSecret: ""

brokers:
  # The id of the broker in each pod. An id is never reused, so a broker that replaces another one gets a new id.
  ids: [1, 2, 3]
  storage: 20Gi
  storageClassName: ""
  # Tiered storage, as in s3://bucket/aklight.
  objectStore: ""
  # Further variables, as in {AKLIGHT_RETENTION: 30d} or {NAME: {valueFrom: {secretKeyRef: {name: s3, key: id}}}}.
  env: {}
  # A Secret whose entries become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # The remaining values have the format and the meaning that they have in a pod, here and in the other components.
  resources:
    requests: { cpu: 100m, memory: 512Mi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # A constraint without a labelSelector gets one that selects the component's pods.
  topologySpreadConstraints:
    - { topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway }
    - { topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway }
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}

consumer:
  storage: 1Gi
  # Rules in addition to the built-in ones, in the format of config/rules.toml.
  rules: ""
  env: {}
  # A Secret with the credentials of channels, such as TWILIO_AUTH_TOKEN.
  envSecret: ""
  # These also apply to the init container, as do those of the producers and of jobs.
  resources:
    requests: { cpu: 10m, memory: 64Mi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}

producers:
  enabled: true
  kubelet:
    port: 10250
    # Set this if the kubelets have self-signed certificates, which is the default of kubeadm.
    insecureSkipVerify: false
  env: {}
  envSecret: ""
  resources:
    requests: { cpu: 10m, memory: 32Mi }
  nodeSelector: {}
  # Every node is measured, whatever its taints.
  tolerations: [{ operator: Exists }]
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}

# The server and the workers share these values.
jobs:
  # With 0, there is no jobs server either.
  workers: 0
  image:
    # The image that `docker build -t aklight-jobs -f crates/jobs/Dockerfile .` builds.
    repository: aklight-jobs
    # If this is empty, the chart's appVersion is the tag.
    tag: ""
  env: {}
  envSecret: ""
  resources:
    requests: { cpu: 100m, memory: 512Mi }
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
