{{- if include "ringcache.isCluster" . -}}
{{- $name := include "ringcache.name" . -}}
# The number of pods that form a new cluster. It is not among the flags, where a change would restart all pods.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  cluster-size: {{ include "ringcache.pods" . | min 64 | max 1 | quote }}
  {{- with include "ringcache.clientServers" . }}
  client-servers: {{ . }}
  {{- end }}
---
# A stopping pod reads the size of the StatefulSet, to tell whether it is restarted or removed.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - { apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $name }}], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }} }
{{- if .Values.pdb.create }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  # A pod that is not ready may have records, but its stop hook protects them.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{ include "ringcache.labels" (list . "") }}
{{- end }}
{{- end }}
