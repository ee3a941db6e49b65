{{- $name := include "kctl.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # No member is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kctl.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kctl.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Members read their file once. `joined` is not in this sum: healthy members must not restart while one is missing.
        checksum/settings: {{ include "kctl.settings" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # A Service named kctl would otherwise set variables that begin with KCTL_.
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" "topologySpreadConstraints" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- if not .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "kctl.selector" $ | nindent 14 }}
        {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- /* The scheduler applies the constraints above only to machines that have a zone. */}}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "kctl.selector" . | nindent 20 }}
        {{- end }}
      containers:
        - name: member
          image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [control-plane, --config, /etc/kctl/members/$(POD_NAME).toml]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: KCTL_JOIN_TOKEN
              valueFrom: {secretKeyRef: {name: {{ $name }}-member-token, key: token, optional: true}}
            {{- with .Values.log }}
            - name: KCTL_LOG
              value: {{ quote . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7101}
            - {name: https, containerPort: 7102}
            - {name: raft, containerPort: 7103}
          # A member with a large state needs time to open its store.
          startupProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 3
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kctl}
            - {name: members, mountPath: /etc/kctl/members, readOnly: true}
            - {name: secrets, mountPath: /etc/kctl/secrets, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: members
          configMap: {name: {{ $name }}}
        - name: tmp
          emptyDir: {}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret:
                  name: {{ include "kctl.keysSecret" . | quote }}
                  items:
                    - {key: ca.crt, path: ca.crt}
                    - {key: ca.key, path: ca.key}
                    - {key: sealing.key, path: sealing.key}
              - secret:
                  name: {{ include "kctl.adminSecret" . | quote }}
                  items: [{key: token, path: admin-token}]
              {{- range .Values.groups }}
              - secret:
                  name: {{ include "kctl.joinSecret" (list $ .) | quote }}
                  items: [{key: token, path: join-{{ . }}}]
              {{- end }}
              {{- with (.Values.webhook).secret }}
              - secret:
                  name: {{ quote . }}
                  items: [{key: url, path: webhook-url}]
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
