# The image that deploy/Dockerfile builds.
image:
  repository: kctl
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Default: the release's name, followed by "-kctl" unless it has that word.
fullnameOverride: ""
clusterDomain: cluster.local

# The number of members: 1, 3 or 5. In a new cluster, the pod NAME-0 is member 1, NAME-1 is member 2, and so on.
replicas: 3

# Pods that joined the running cluster, each with an id that no member had before: {kctl-1: 4}. A pod that lost its volume
# needs an entry, and so does each pod that a larger `replicas` adds. Keep the entries in later upgrades.
joined: {}
# The token with which these pods join, from `kctl cluster token create`. They need it only once.
memberToken: ""

# Each group of Kong nodes gets a reusable join token, in the Secret NAME-join-GROUP under the key `token`.
groups: [default]

# The chart creates each Secret that you do not name here, and keeps it in upgrades. For that it reads the cluster, so name all of
# them if you deploy the output of `helm template`, as Argo CD does.
existingSecrets:
  # With the keys `ca.crt`, `ca.key` and `sealing.key`.
  keys: ""
  # With the key `token`: the first administrator's token.
  admin: ""
  # GROUP: SECRET, with the key `token`.
  join: {}

# More host names and IP addresses for the members' certificates, such as a load balancer's.
tlsNames: []

# Delete all but so many releases of each plugin. 0 keeps all.
keepReleases: 0

# Reports operations that end or stall.
webhook:
  # An existing Secret with the key `url`. Members read it when they start.
  secret: ""
  stalledAfter: 15m

# The Service for kctl (7101) and for the dashboard, REST and metrics (7102).
service:
  type: ClusterIP
  annotations: {}

# One volume for each member.
persistence:
  size: 2Gi
  # Default: the cluster's default class.
  storageClass: ""

# What the members log, as in KCTL_LOG.
log: ""

resources:
  requests: {cpu: 100m, memory: 128Mi}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  # Otherwise each start would open the member's files to the group again.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}

podAnnotations: {}
podLabels: {}
# An existing PriorityClass. New pods of Kong need a member, so give members at least the priority of Kong.
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Default: members prefer different zones and machines. They also run on one machine, and without zones.
topologySpreadConstraints: []
# Unless this has `podAntiAffinity`, members prefer different machines.
affinity: {}
