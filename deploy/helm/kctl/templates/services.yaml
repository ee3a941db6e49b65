# Gives each member its host name. Members must find each other before they are ready, and new Kong pods need one of them even
# when no majority runs.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kctl.name" . }}-members
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kctl.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7101, appProtocol: tls}
    - {name: https, port: 7102}
    - {name: raft, port: 7103, appProtocol: tls}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kctl.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "kctl.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "kctl.selector" . | nindent 4 }}
  ports:
    # Without appProtocol, a service mesh would take the name for plain gRPC.
    - {name: grpc, port: 7101, appProtocol: tls}
    - {name: https, port: 7102}
