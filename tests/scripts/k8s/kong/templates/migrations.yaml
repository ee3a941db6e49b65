{{- if ne .Values.env.database "off" }}
{{- $jobs := ternary (dict "bootstrap" "") (dict "up" "pre-upgrade" "finish" "post-upgrade") .Release.IsInstall }}
{{- range $verb, $hook := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-kong-migrations-{{ $verb }}
  {{- with $hook }}
  annotations: {helm.sh/hook: {{ . }}}
  {{- end }}
spec:
  template:
    metadata:
      labels: {app.kubernetes.io/instance: {{ $.Release.Name }}}
    spec:
      restartPolicy: OnFailure
      initContainers: {{ toJson $.Values.deployment.initContainers }}
      containers:
        - name: migrations
          args: [kong, migrations, {{ $verb }}]
          {{- include "container" $ | nindent 10 }}
      {{- include "volumes" $ | nindent 6 }}
{{- end }}
{{- end }}
