apiVersion: v1
kind: Service
metadata:
  {{- include "ringd.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "ringd.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "ringd.metadata" (list . "-headless") | nindent 2 }}
    app.kubernetes.io/component: member
spec:
  clusterIP: None
  # Members have to find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "ringd.memberLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
