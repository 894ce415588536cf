# docs/operations/kubernetes.md explains these values.

# The image that `docker build -t aklight .` builds, in a registry that the nodes can reach.
image: aklight:latest
imagePullPolicy: IfNotPresent
imagePullSecrets: []

clusterDomain: cluster.local

# The address of the web UI in login links and notifications.
publicUrl: http://localhost:7070

# A Secret with the entry cluster.secret, as `aklight secret new` writes it. If this is empty, the chart creates one. Set it
# if the chart is rendered without access to the cluster, as by `helm template`, which would create a new secret each time.
existingSecret: ""

brokers:
  # The id of the broker in each pod. An id is never reused, so a broker that replaces another one gets a new id.
  ids: [1, 2, 3]
  storage: 20Gi
  storageClassName: ""
  # Tiered storage, as in s3://bucket/aklight.
  objectStore: ""
  # Further settings, as in {AKLIGHT_RETENTION: 30d}.
  env: {}
  # A Secret whose entries become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  resources:
    requests: { cpu: 100m, memory: 512Mi }

consumer:
  storage: 1Gi
  # Rules in addition to the built-in ones, in the format of config/rules.toml.
  rules: ""
  env: {}
  # A Secret with the credentials of channels, such as TWILIO_AUTH_TOKEN.
  envSecret: ""
  resources:
    requests: { cpu: 10m, memory: 64Mi }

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

jobs:
  # With 0, there is no jobs server either.
  workers: 0
  # The image that `docker build -t aklight-jobs -f crates/jobs/Dockerfile .` builds.
  image: aklight-jobs:latest
  env: {}
  envSecret: ""
  resources:
    requests: { cpu: 100m, memory: 512Mi }
