{{/* The parts of a member's configuration. */}}

{{/* One entry of `members`. Takes (list $ ORDINAL). */}}
{{- define "kctl.addresses" -}}
{{- $host := include "kctl.host" . -}}
{ grpc = "https://{{ $host }}:7101", http = "https://{{ $host }}:7102", raft = "https://{{ $host }}:7103" }
{{- end -}}

{{/* The part that is the same for all members. */}}
{{- define "kctl.settings" -}}
{{- $service := include "kctl.name" . -}}
{{- $local := print $service "." .Release.Namespace -}}
{{- $names := list $service $local (print $local ".svc") (print $local ".svc." .Values.clusterDomain) "localhost" "127.0.0.1" -}}
# IPv4 and IPv6, as far as the pod has them.
listen = { grpc = "[::]:7101", http = "[::]:7102", raft = "[::]:7103" }
sealing_key_file = "/etc/kctl/secrets/sealing.key"
{{- with .Values.keepReleases }}
keep_releases = {{ int . }}
{{- end }}

[tls]
ca_file = "/etc/kctl/secrets/ca.crt"
ca_key_file = "/etc/kctl/secrets/ca.key"
admin_token_file = "/etc/kctl/secrets/admin-token"
names = {{ concat $names .Values.tlsNames | toJson }}

[node_tokens]
{{- range .Values.groups }}
{{ . }} = "/etc/kctl/secrets/join-{{ . }}"
{{- end }}
{{- if (.Values.webhook).secret }}

[webhook]
url_file = "/etc/kctl/secrets/webhook-url"
stalled_after = {{ .Values.webhook.stalledAfter | default "15m" | quote }}
{{- end }}
{{- end -}}
