# Values that put Kong's own chart and image under kctl. Add one of the other files in this folder, and your own values:
#
#   helm install kong kong/kong -f common.yaml -f postgres.yaml
#
# Helm replaces lists. If your values have one of the three lists below, add these entries to it.
customEnv:
  # bash reads this file before Kong's entrypoint script. It starts `kctl node-agent run`, which then runs that script.
  # Needs bash: a distroless image ignores it, and starts Kong without kctl.
  BASH_ENV: /kctl/hook
  # Kongs that share a database are one group. The chart of the members creates a Secret for each of its `groups`.
  KCTL_GROUP: default
  KCTL_JOIN_TOKEN:
    valueFrom:
      secretKeyRef: {name: kctl-join-default, key: token}
  # A directory of `kctl plugin export --installed`, in the image or a volume. A new pod starts with it if no member answers.
  # KCTL_FALLBACK_DIR: /opt/fallback
  # With "true", a new pod starts without the group's plugins if no member answers, and gets them later.
  KCTL_BEST_EFFORT: "false"

deployment:
  userDefinedVolumes:
    - {name: kctl, emptyDir: {}}
  userDefinedVolumeMounts:
    - {name: kctl, mountPath: /kctl}
  initContainers:
    - name: kctl
      # The image that deploy/Dockerfile builds.
      image: kctl:0.7.0
      args: [node-agent, copy-to, /kctl]
      volumeMounts:
        - {name: kctl, mountPath: /kctl}
      # The same as Kong's containerSecurityContext.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        seccompProfile: {type: RuntimeDefault}
        capabilities: {drop: [ALL]}

# Kong starts once kctl has its plugins. Without this probe, Kubernetes restarts a container that waits half a minute for a member.
startupProbe:
  httpGet: {path: /status, port: status}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 90
