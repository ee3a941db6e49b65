{{- /* A single member has no majority to protect, and a budget for it would say nothing. */ -}}
{{- if gt (int .Values.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kctl.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kctl.selector" . | nindent 6 }}
{{- end }}
