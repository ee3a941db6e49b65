{{/* What the gateway's pods and the jobs have in common. */}}

{{- define "container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag }}
securityContext:
  runAsNonRoot: true
  runAsUser: 1000
  runAsGroup: 1000
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  seccompProfile: {type: RuntimeDefault}
  capabilities: {drop: [ALL]}
{{- $variables := deepCopy .Values.customEnv }}
{{- $_ := set $variables "KONG_PROXY_LISTEN" (ternary "0.0.0.0:8000" "off" .Values.proxy.enabled) }}
{{- range $key, $value := .Values.env }}
  {{- $_ := set $variables (print "KONG_" (upper $key)) $value }}
{{- end }}
env:
  {{- range $name, $value := $variables }}
  - {{ merge (dict "name" $name) (ternary $value (dict "value" (toString $value)) (kindIs "map" $value)) | toJson }}
  {{- end }}
volumeMounts:
  - {name: prefix, mountPath: /kong_prefix/}
  - {name: tmp, mountPath: /tmp}
  {{- range .Values.secretVolumes }}
  - {name: {{ . }}, mountPath: /etc/secrets/{{ . }}}
  {{- end }}
  {{- range .Values.deployment.userDefinedVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{- define "volumes" -}}
volumes:
  - {name: prefix, emptyDir: {}}
  - {name: tmp, emptyDir: {}}
  {{- range .Values.secretVolumes }}
  - {name: {{ . }}, secret: {secretName: {{ . }}}}
  {{- end }}
  {{- range .Values.deployment.userDefinedVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}
