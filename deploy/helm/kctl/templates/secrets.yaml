{{- /* All Secrets are in one file, because the tokens pin an authority that may be created here. */ -}}

{{- $existing := .Values.existingSecrets }}
{{- $keys := (lookup "v1" "Secret" .Release.Namespace (include "kctl.keysSecret" .)).data }}

{{- if not $existing.keys }}
{{- if not $keys }}
  {{- $authority := genCAWithKey (print "kctl cluster " (randAlphaNum 8 | lower)) 3650 (genPrivateKey "ecdsa") }}
  {{- $keys = dict "ca.crt" (b64enc $authority.Cert) "ca.key" (b64enc $authority.Key) "sealing.key" (randBytes 32 | sha256sum | b64enc) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "kctl.keysSecret" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and no member opens them without the sealing key.
    helm.sh/resource-policy: keep
data: {{- toYaml $keys | nindent 2 }}
{{- end }}

{{- /* The Secrets with a token, and the URLs that it names. Those of the members themselves answer also without a majority. */}}
{{- $tokens := dict }}
{{- if not $existing.admin }}
  {{- $_ := set $tokens (include "kctl.adminSecret" .) "" }}
{{- end }}
{{- range .Values.groups }}
  {{- if not (get $existing.join .) }}
    {{- $_ := set $tokens (include "kctl.joinSecret" (list $ .)) (include "kctl.urls" $) }}
  {{- end }}
{{- end }}

{{- range $secret, $members := $tokens }}
{{- $authority := get ($keys | default dict) "ca.crt" | b64dec }}
{{- if not (contains "BEGIN CERTIFICATE" $authority) }}
  {{- fail (printf "cannot read ca.crt of the Secret %s, which the token in %s must pin; create that Secret first, or name all Secrets in existingSecrets" (include "kctl.keysSecret" $) $secret) }}
{{- end }}
{{- $before := (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "kctl.labels" $ | nindent 4 }}
  annotations:
    # The token counts for as long as the volumes exist.
    helm.sh/resource-policy: keep
data:
  token: {{ include "kctl.token" (dict "before" $before "authority" $authority "members" $members) | b64enc }}
{{- end }}

{{- with .Values.memberToken }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "kctl.name" $ }}-member-token
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "kctl.labels" $ | nindent 4 }}
data:
  token: {{ b64enc . }}
{{- end }}
