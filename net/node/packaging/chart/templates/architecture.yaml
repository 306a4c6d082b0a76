# A change of the architecture loses the records. With this, a dry run on the server refuses it too.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringcache.name" . }}-architecture
immutable: true
data:
  architecture: {{ .Values.architecture }}
