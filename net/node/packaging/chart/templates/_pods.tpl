{{/* The fields that the specs of all pods have. */}}
{{- define "ringcache.podSpec" -}}
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  fsGroup: 11211
  # Otherwise each start opens all files to the group, and a node discards a memory file that others can read.
  fsGroupChangePolicy: OnRootMismatch
{{- end -}}

{{/* The fields that all containers have. The arguments are the chart and the seccomp profile. */}}
{{- define "ringcache.container" -}}
imagePullPolicy: {{ (index . 0).Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile:
    {{- index . 1 | default (dict "type" "RuntimeDefault") | toYaml | nindent 4 }}
{{- end -}}

{{- define "ringcache.namespaceVariable" -}}
- name: POD_NAMESPACE
  valueFrom:
    fieldRef: { fieldPath: metadata.namespace }
{{- end -}}

{{- define "ringcache.zoneVariable" -}}
- name: ZONE
  valueFrom:
    fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
{{- end -}}

{{/* The names of the secrets with files, as a list in JSON. */}}
{{- define "ringcache.secrets" -}}
{{- $shared := include "ringcache.replicates" . | empty | ternary "" (include "ringcache.secret" .) -}}
{{- list $shared .Values.auth.usersSecret .Values.tls.secretName .Values.tls.nodesSecretName | compact | uniq | toJson -}}
{{- end -}}

{{- define "ringcache.secretVolumes" -}}
# A pod starts without its secret, so that its log names the missing file.
{{- range $at, $name := include "ringcache.secrets" . | fromJsonArray }}
- name: secret-{{ $at }}
  secret: { secretName: {{ quote $name }}, optional: true, defaultMode: 0440 }
{{- end }}
{{- end -}}

{{- define "ringcache.secretMounts" -}}
{{- $mounts := list -}}
{{- range $at, $name := include "ringcache.secrets" . | fromJsonArray -}}
{{- $mounts = printf "- { name: secret-%d, mountPath: /etc/secrets/%s, readOnly: true }" $at $name | append $mounts -}}
{{- end -}}
{{- join "\n" $mounts -}}
{{- end -}}

{{/* The flags that nodes and proxies share. The arguments are the chart and their own values. */}}
{{- define "ringcache.serverFlags" -}}
{{- $chart := index . 0 -}}
{{- $values := $chart.Values -}}
- --memory-limit={{ (index . 1).allocatedMemory | int | default "auto" }}
- --threads={{ (index . 1).threads | int }}
- --conn-limit={{ $values.connectionLimit | int }}
- --max-item-size={{ $values.maxItemMemory | int }}m
- --verbose
- --http=[::]:9150
{{- if include "ringcache.replicates" $chart }}
- --replication-secret=/etc/secrets/{{ include "ringcache.secret" $chart }}/secret
{{- end }}
{{- with $values.tls.nodesSecretName }}
- --replication-tls-cert=/etc/secrets/{{ . }}/tls.crt
- --replication-tls-key=/etc/secrets/{{ . }}/tls.key
- --replication-tls-ca=/etc/secrets/{{ . }}/ca.crt
{{- end }}
{{- with $values.tls.secretName }}
- --enable-ssl
- --extended=ssl_chain_cert=/etc/secrets/{{ . }}/tls.crt,ssl_key=/etc/secrets/{{ . }}/tls.key
{{- if $values.tls.requireClientCertificates }}
- --extended=ssl_verify_mode=2,ssl_ca_cert=/etc/secrets/{{ . }}/ca.crt
{{- end }}
{{- end }}
{{- with $values.auth.usersSecret }}
- {{ $values.auth.sasl | ternary "--enable-sasl" (printf "--auth-file=/etc/secrets/%s/users" .) }}
{{- end }}
{{- if $values.cluster.zones }}
- --zone=$(ZONE)
{{- end }}
{{- end -}}

{{/* The variables that these flags need. */}}
{{- define "ringcache.serverVariables" -}}
{{ include "ringcache.namespaceVariable" . }}
{{- if .Values.cluster.zones }}
{{ include "ringcache.zoneVariable" . }}
{{- end }}
{{- if .Values.auth.sasl }}
- { name: MEMCACHED_SASL_PWDB, value: /etc/secrets/{{ .Values.auth.usersSecret }}/users }
{{- end }}
{{- end -}}

{{- define "ringcache.probes" -}}
# A new pod is ready when it has a full copy. Without the scope, all pods would leave the Service
# while the keys of one group fail.
readinessProbe:
  httpGet: { path: "/readyz?scope=node", port: http }
  periodSeconds: 2
  timeoutSeconds: 2
# A pod answers no probe while it loads a memory file.
startupProbe:
  httpGet: { path: /healthz, port: http }
  periodSeconds: 2
  failureThreshold: 900
# Patient, because the pod may lose its records. A blocked pod cannot hand them over.
livenessProbe:
  httpGet: { path: /healthz, port: http }
  timeoutSeconds: 5
  failureThreshold: 6
  terminationGracePeriodSeconds: 30
{{- end -}}

{{/* The annotations for Prometheus. The arguments are the chart and the port. */}}
{{- define "ringcache.scrapeAnnotations" -}}
{{- if (index . 0).Values.metrics.enabled -}}
prometheus.io/scrape: "true"
prometheus.io/port: {{ index . 1 | quote }}
{{- end -}}
{{- end -}}
