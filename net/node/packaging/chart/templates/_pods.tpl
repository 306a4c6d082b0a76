{{/* The fields that the specs of all pods have. */}}
{{- define "ringcache.podSpec" -}}
enableServiceLinks: false
{{- with concat (.Values.image.pullSecrets | default list) ((.Values.global).imagePullSecrets | default list) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- /* With --reuse-values, a release of 0.4.0 lacks the defaults of newer values. */}}
{{- $context := .Values.podSecurityContext | default (dict "fsGroup" 11211) | deepCopy }}
{{- $adapts := (((.Values.global).compatibility).openshift).adaptSecurityContext | default "auto" }}
{{- if or (eq $adapts "force") (and (eq $adapts "auto") (.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}
{{- $context = omit $context "fsGroup" "runAsUser" "runAsGroup" }}
{{- end }}
{{- if dig "enabled" true $context }}
securityContext:
  {{- mergeOverwrite (dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch") (omit $context "enabled") | toYaml | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The labels and annotations of a pod. The arguments are the chart and the suffix of its part. */}}
{{- define "ringcache.podMetadata" -}}
{{- $v := (index . 0).Values -}}
{{- $own := get $v (trimPrefix "-" (index . 1)) | default dict -}}
{{- $notes := merge dict ($own.podAnnotations | default dict) ($v.podAnnotations | default dict) -}}
{{- if and $v.metrics.enabled (ne (index . 1) "-backup") -}}
{{- $notes = merge (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9150") $notes -}}
{{- end -}}
{{- with $own.config }}{{ $notes = set $notes "checksum/config" (sha256sum .) }}{{ end -}}
labels:
  {{- merge (include "ringcache.labels" . | fromJson) ($own.podLabels | default dict) ($v.podLabels | default dict) | toYaml | nindent 2 }}
{{- with $notes }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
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
{{- list $shared .Values.auth.usersSecret .Values.auth.pageSecret .Values.tls.secretName .Values.tls.nodesSecretName | compact | uniq | toJson -}}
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
{{- if eq (toString $values.logFormat) "json" }}
- --log-format=json
{{- end }}
{{- with $values.auth.pageSecret }}
- --http-password=/etc/secrets/{{ . }}/password
{{- end }}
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
