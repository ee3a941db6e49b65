{{- $name := include "kctl.name" . }}
{{- $ordinals := until (int .Values.replicas) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
data:
  {{- range $ordinal := $ordinals }}
  {{- $joined := get $.Values.joined (printf "%s-%d" $name $ordinal) }}
  {{- $id := $joined | default (add1 $ordinal) | int }}
  {{ $name }}-{{ $ordinal }}.toml: |
    id = {{ $id }}
    {{- /* A new id starts with an empty store, whatever its predecessor left on the volume. */}}
    data_dir = "/var/lib/kctl/member-{{ $id }}"
    {{- if $joined }}
    join = {{ without (include "kctl.urls" $ | splitList ",") (printf "https://%s:7101" (include "kctl.host" (list $ $ordinal))) | toJson }}
    members.{{ $id }} = {{ include "kctl.addresses" (list $ $ordinal) }}
    {{- else }}
    {{- range $ordinals }}
    members.{{ add1 . }} = {{ include "kctl.addresses" (list $ .) }}
    {{- end }}
    {{- end }}
    {{- include "kctl.settings" $ | nindent 4 }}
  {{- end }}
