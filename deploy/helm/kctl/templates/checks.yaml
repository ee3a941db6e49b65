{{- /* Rejects values that values.schema.json cannot judge. Renders nothing. */ -}}

{{- $name := include "kctl.name" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name a StatefulSet; set fullnameOverride to at most 52 small letters, digits and dashes" $name) }}
{{- end }}

{{- range $group, $_ := .Values.existingSecrets.join }}
  {{- if not (has $group $.Values.groups) }}
    {{- fail (printf "existingSecrets.join names the group %q; add it to `groups`" $group) }}
  {{- end }}
{{- end }}

{{- $pods := dict }}
{{- $ids := dict }}
{{- range $ordinal := until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" $name $ordinal }}
  {{- $id := get $.Values.joined $pod | default (add1 $ordinal) | int | toString }}
  {{- with get $ids $id }}
    {{- fail (printf "%s and %s would both be member %s; in `joined`, use an id that no member had before" . $pod $id) }}
  {{- end }}
  {{- $_ := set $ids $id $pod }}
  {{- $_ := set $pods $pod $id }}
{{- end }}
{{- range $pod, $_ := .Values.joined }}
  {{- if not (hasKey $pods $pod) }}
    {{- fail (printf "`joined` names %q, but the pods are %s" $pod (keys $pods | sortAlpha | join ", ")) }}
  {{- end }}
{{- end }}

{{- /* A pod with an empty store that does not join would start a second cluster. */}}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace $name).data }}
  {{- $files := . }}
  {{- range $pod, $_ := $pods }}
    {{- $file := get $files (print $pod ".toml") }}
    {{- if and (not (hasKey $.Values.joined $pod)) (or (not $file) (contains "\njoin = " $file)) }}
      {{- fail (printf "%s did not start this cluster, so it needs an entry in `joined`: --set joined.%s=ID" $pod $pod) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec }}
  {{- if gt (int .replicas) (int $.Values.replicas) }}
    {{- fail (printf "fewer pods could cost the majority; first remove the members of the last pods with `kctl cluster remove ID`, then: kubectl -n %s scale statefulset %s --replicas %d" $.Release.Namespace $name (int $.Values.replicas)) }}
  {{- end }}
{{- end }}
