# The image built from docker/Dockerfile.dht, in a registry that the cluster can reach.
image: agi-dht:latest
imagePullSecrets: []
# The number of nodes. Before scaling down, decommission the last node (docs/deployment.md).
replicas: 3
# The number of seed nodes, which bootstrap the cluster and let other nodes discover it. Do not change it afterwards.
seeds: 3
storage:
  size: 10Gi
  className: null  # the cluster's default
resources:
  requests: {cpu: 250m, memory: 512Mi}
  limits: {memory: 1Gi}
# A Secret of your own with ca.key and ca.crt (docs/security.md). Empty: the chart generates a CA, in the Secret RELEASE-ca,
# which `helm uninstall` keeps. `helm template` and Argo CD need this or `ca`, because they cannot see that Secret.
certs: ""
# A Secret of your own with a copy of RELEASE-ca. Unlike with `certs`, the identities issued so far stay valid.
ca: ""
# Scheduled backups (docs/backup.md).
backup:
  schedule: ""  # such as "0 3 * * *"; empty disables them
  claim: ""  # an existing PersistentVolumeClaim, which outlives the release
  keep: 14
  resources: {}  # empty means the nodes' `resources`
  identity: ""  # with `certs`: a Secret whose key identity.pem is an admin's identity file
# Other settings from docs/reference/configuration.md, such as DHT_REPLICATION_FACTOR: 5
settings: {}
# Let Kubernetes choose the pods' user and groups. This always applies on OpenShift.
anyUser: false
nodeSelector: {}
tolerations: []
