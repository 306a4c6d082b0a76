{{- $name := include "ringcache.name" . -}}
# For clients. Any pod serves any key.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ include "ringcache.labels" (list . "") }}
  ports:
    - { name: memcached, port: {{ .Values.service.ports.memcached }}, targetPort: 11211, appProtocol: tcp }
---
# One name for all pods, and a stable name for each. Pods must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{ include "ringcache.labels" (list . "") }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "ringcache.labels" (list . "") }}
  ports:
    - { name: replication, port: 12211, appProtocol: tcp }
    - { name: http, port: 9150 }
