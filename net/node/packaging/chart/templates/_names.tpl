{{/* The name of the StatefulSet and of the clients' Service. It leaves room for suffixes. */}}
{{- define "ringcache.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-ringcache") (contains "ringcache" .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/*
The labels that select pods, in JSON, for the part with the suffix in the second argument. A selector
cannot be changed, and earlier releases have only the name. So the instance is added only where
another chart may use the name, and no such release is known to run.
*/}}
{{- define "ringcache.labels" -}}
{{- $chart := index . 0 -}}
{{- $name := include "ringcache.name" $chart -}}
{{- $key := "app.kubernetes.io/instance" -}}
{{- $hasInstance := $chart.Values.selectInstance -}}
{{- if and (kindIs "invalid" $hasInstance) (not (contains "ringcache" $name)) -}}
  {{- with lookup "v1" "Service" $chart.Release.Namespace (print $name "-nodes") -}}
    {{- $hasInstance = hasKey .spec.selector $key -}}
  {{- else -}}
    {{- /* The account shows that the lookup has reached a cluster. */ -}}
    {{- $hasInstance = or (eq $name "memcached") (lookup "v1" "ServiceAccount" $chart.Release.Namespace "default") -}}
  {{- end -}}
{{- end -}}
{{- $labels := dict "app.kubernetes.io/name" (print $name (index . 1)) -}}
{{- if $hasInstance }}{{ $labels = set $labels $key $chart.Release.Name }}{{ end -}}
{{- toJson $labels -}}
{{- end -}}

{{/* The end of the full name of a Service. Kubernetes replaces the variable in flags. */}}
{{- define "ringcache.domain" -}}
$(POD_NAMESPACE).svc{{ with .Values.clusterDomain }}.{{ . }}{{ end }}
{{- end -}}

{{/* The replication ports of all pods. */}}
{{- define "ringcache.nodes" -}}
{{ include "ringcache.name" . }}-nodes.{{ include "ringcache.domain" . }}:12211
{{- end -}}

{{/* With cluster.clientHashing: the pods that are primaries. The others are their replicas. */}}
{{- define "ringcache.clientServers" -}}
{{- if and .Values.cluster.clientHashing (include "ringcache.isCluster" .) -}}
{{- $name := include "ringcache.name" . -}}
{{- range until (div (include "ringcache.pods" .) (add1 .Values.cluster.replicas) | max 1 | int) -}}
{{ if . }},{{ end }}{{ $name }}-{{ . }}.{{ $name }}-nodes.{{ include "ringcache.domain" $ | replace "$(POD_NAMESPACE)" $.Release.Namespace }}:11211
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "ringcache.secret" -}}
{{ .Values.existingSecret | default (include "ringcache.name" .) }}
{{- end -}}

{{/* The arguments are the chart and the values of an image. A repository may name its own registry. */}}
{{- define "ringcache.imageOf" -}}
{{- $chart := index . 0 -}}
{{- $image := index . 1 -}}
{{- $hasHost := regexMatch "^([^/]*[.:][^/]*|localhost)/" $image.repository -}}
{{- with and (not $hasHost) ($chart.Values.global).imageRegistry }}{{ . }}/{{ end -}}
{{ $image.repository }}:{{ $image.tag | default $chart.Chart.AppVersion }}
{{- end -}}

{{/* The class of the volumes. A global one counts only for a new StatefulSet, because no other can change. */}}
{{- define "ringcache.storageClass" -}}
{{- $class := "" -}}
{{- if .Values.persistence.useGlobalClass }}{{ $class = or (.Values.global).storageClass (.Values.global).defaultStorageClass "" }}{{ end -}}
{{- if $class -}}
  {{- range ((lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ringcache.name" .)).spec).volumeClaimTemplates -}}
    {{- $class = .spec.storageClassName | default "" -}}
  {{- end -}}
{{- end -}}
{{- .Values.persistence.storageClass | default $class -}}
{{- end -}}

{{- define "ringcache.image" -}}
{{ include "ringcache.imageOf" (list . .Values.image) }}
{{- end -}}

{{- define "ringcache.bridgeImage" -}}
{{ include "ringcache.imageOf" (list . .Values.bridge.image) }}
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
