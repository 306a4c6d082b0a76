{{- $name := include "ringcache.name" . -}}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- merge (include "ringcache.labels" (list $ "") | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  # The rules expect one job for each cluster.
  jobLabel: app.kubernetes.io/name
  selector:
    matchExpressions:
      - { key: app.kubernetes.io/name, operator: In, values: [{{ $name }}, {{ $name }}-proxy] }
  endpoints:
    {{- merge (dict "port" "http") .endpoint | list | toYaml | nindent 4 }}
{{- if $.Values.bridge.enabled }}
---
# The bridge's metrics have neither logins nor TLS.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-bridge
  labels:
    {{- merge (include "ringcache.labels" (list $ "-bridge") | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "ringcache.labels" (list $ "-bridge") }}
  endpoints:
    {{- merge (dict "port" "http") (pick .endpoint "interval") | list | toYaml | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
{{- $groups := ($.Files.Get "files/rules.yml" | fromYaml).groups }}
{{- if $.Values.bridge.enabled }}
{{- $groups = ($.Files.Get "files/bridge-rules.yml" | fromYaml).groups | concat $groups }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- merge (include "ringcache.labels" (list $ "") | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- end }}
