{{/* The name of the StatefulSet and of the clients' Service. It leaves room for suffixes. */}}
{{- define "ringcache.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-ringcache") (contains "ringcache" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/*
The only label that selects pods, for the part with the suffix in the second argument. A selector
cannot be changed, and this one is that of the manifests of all releases.
*/}}
{{- define "ringcache.label" -}}
app.kubernetes.io/name: {{ include "ringcache.name" (index . 0) }}{{ index . 1 }}
{{- end -}}

{{/* The end of the full name of a Service. Kubernetes replaces the variable in flags. */}}
{{- define "ringcache.domain" -}}
$(POD_NAMESPACE).svc{{ with .Values.clusterDomain }}.{{ . }}{{ end }}
{{- end -}}

{{/* The replication ports of all pods. */}}
{{- define "ringcache.nodes" -}}
{{ include "ringcache.name" . }}-nodes.{{ include "ringcache.domain" . }}:12211
{{- end -}}

{{- define "ringcache.secret" -}}
{{ .Values.existingSecret | default (include "ringcache.name" .) }}
{{- end -}}

{{- define "ringcache.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "ringcache.bridgeImage" -}}
{{ .Values.bridge.image.repository }}:{{ .Values.bridge.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "ringcache.isCluster" -}}
{{ if eq .Values.architecture "cluster" }}true{{ end }}
{{- end -}}

{{/* Whether the pods have a replication port. */}}
{{- define "ringcache.replicates" -}}
{{ if or (include "ringcache.isCluster" .) .Values.backup.enabled .Values.bridge.enabled }}true{{ end }}
{{- end -}}

{{- define "ringcache.pods" -}}
{{- $default := include "ringcache.isCluster" . | empty | ternary 1 4 -}}
{{- kindIs "invalid" .Values.replicaCount | ternary $default .Values.replicaCount | int -}}
{{- end -}}

{{/* Whether the pods of a cluster exist, but none is ready. Kubernetes then updates only one. */}}
{{- define "ringcache.isDown" -}}
{{- $status := (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ringcache.name" .)).status | default dict -}}
{{- if and (include "ringcache.isCluster" .) $status.replicas (not $status.readyReplicas) }}true{{ end -}}
{{- end -}}

{{/* A quantity of Kubernetes, such as 1.5Gi, in whole MiB. */}}
{{- define "ringcache.mebibytes" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{- divf (mulf $number (get $units (trimPrefix $number .))) 1048576 | floor | int64 -}}
{{- end -}}
