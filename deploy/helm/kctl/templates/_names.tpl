{{/* Names, labels and addresses. */}}

{{- define "kctl.name" -}}
{{- .Values.fullnameOverride | default (ternary .Release.Name (print .Release.Name "-kctl") (contains "kctl" .Release.Name)) -}}
{{- end -}}

{{- define "kctl.selector" -}}
app.kubernetes.io/name: kctl
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "kctl.labels" -}}
{{ include "kctl.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The host name of a member. Takes (list $ ORDINAL). */}}
{{- define "kctl.host" -}}
{{- $root := first . -}}
{{- $name := include "kctl.name" $root -}}
{{ $name }}-{{ last . }}.{{ $name }}-members.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end -}}

{{/* The members' gRPC URLs, with commas between them. */}}
{{- define "kctl.urls" -}}
{{- range $ordinal := until (int .Values.replicas) -}}
{{ if $ordinal }},{{ end }}https://{{ include "kctl.host" (list $ $ordinal) }}:7101
{{- end -}}
{{- end -}}

{{- define "kctl.keysSecret" -}}
{{- .Values.existingSecrets.keys | default (print (include "kctl.name" .) "-keys") -}}
{{- end -}}

{{- define "kctl.adminSecret" -}}
{{- .Values.existingSecrets.admin | default (print (include "kctl.name" .) "-admin") -}}
{{- end -}}

{{/* Takes (list $ GROUP). */}}
{{- define "kctl.joinSecret" -}}
{{- $root := first . -}}
{{- get $root.Values.existingSecrets.join (last .) | default (print (include "kctl.name" $root) "-join-" (last .)) -}}
{{- end -}}
