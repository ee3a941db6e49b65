{{- $labels := dict "app.kubernetes.io/instance" .Release.Name "app.kubernetes.io/component" "app" | toJson }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-kong
spec:
  replicas: {{ .Values.replicaCount }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      initContainers:
        {{- range .Values.deployment.initContainers }}
        - {{ toJson . }}
        {{- end }}
        {{- if ne .Values.env.database "off" }}
        # A whole Kong starts here, so it needs every plugin that the database uses.
        - name: wait-for-db
          args:
            - bash
            - -c
            - |
              export KONG_PREFIX=/tmp/trial KONG_NGINX_DAEMON=on
              while ! kong start; do sleep 1; done
              kong stop
          {{- include "container" . | nindent 10 }}
        {{- end }}
      containers:
        - name: proxy
          {{- include "container" . | nindent 10 }}
          lifecycle:
            preStop: {exec: {command: [kong, quit, --wait=5]}}
          ports: [{name: status, containerPort: 8100}]
          startupProbe: {{ toJson .Values.startupProbe }}
          readinessProbe: {httpGet: {path: /status/ready, port: status}, periodSeconds: 2, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /status, port: status}, initialDelaySeconds: 5, timeoutSeconds: 5}
      {{- include "volumes" . | nindent 6 }}

{{- range $service, $ports := dict "proxy" (list 80 8000) "cluster" (list 8005 8005) }}
{{- if (get $.Values $service).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-kong-{{ $service }}
spec:
  selector: {{ $labels }}
  ports: [{port: {{ first $ports }}, targetPort: {{ last $ports }}}]
{{- end }}
{{- end }}
