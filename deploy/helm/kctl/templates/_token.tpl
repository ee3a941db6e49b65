{{/* Composes tokens in the format of shared/net/src/tls/token.rs. */}}

{{/* The bytes that a text of hex digits stands for. Helm has no function for this, but it decodes the escapes of a URL. */}}
{{- define "kctl.unhex" -}}
{{- (urlParse (print "/" (regexReplaceAll ".." . "%${0}"))).path | trimPrefix "/" -}}
{{- end -}}

{{/*
A token. Takes a dict:
  before     the data of the Secret that has the token now, or nothing. Its id and secret are kept
  authority  PEM; the token pins the last certificate
  members    gRPC URLs with commas between them, or ""
*/}}
{{- define "kctl.token" -}}
{{- $random := randBytes 30 -}}
{{- with .before -}}
  {{- $random = .token | b64dec | trimPrefix "kctl_" | trunc 40 | replace "-" "+" | replace "_" "/" -}}
{{- end -}}

{{- $certificate := splitList "-----BEGIN CERTIFICATE-----" .authority | last | splitList "-----END" | first | nospace | b64dec -}}
{{- $body := print (b64dec $random) (include "kctl.unhex" (sha256sum $certificate)) .members -}}
{{- $checksum := include "kctl.unhex" (sha256sum $body | trunc 8) -}}

kctl_{{ print $body $checksum | b64enc | replace "+" "-" | replace "/" "_" | replace "=" "" }}
{{- end -}}
