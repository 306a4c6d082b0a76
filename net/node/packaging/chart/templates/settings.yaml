{{- if and (include "ringcache.isCluster" .) (include "ringcache.pods" . | int) -}}
{{- $cluster := .Values.cluster -}}
{{- /* min-replicas may at no time exceed replicas. */ -}}
{{- $settings := list (list "replicas" $cluster.replicas) (list "min-replicas" $cluster.minReplicas) -}}
{{- if not $cluster.minReplicas }}{{ $settings = reverse $settings }}{{ end -}}
{{- $settings = append $settings (list "replication-mode" $cluster.replicationMode) -}}
{{- $settings = append $settings (list "without-majority" $cluster.withoutMajority) -}}
{{- range $name, $value := $cluster.settings }}{{ $settings = append $settings (list $name $value) }}{{ end -}}
# Helm leaves an unfinished job behind. It reads the values here, so that it cannot apply outdated ones.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringcache.name" . }}-settings
data:
  {{- range $settings }}
  {{ first . }}: {{ last . | kindIs "string" | ternary (last .) (last . | int64) | quote }}
  {{- end }}
{{- if not (include "ringcache.isDown" .) }}
---
# Flags only apply when a cluster forms. This changes the settings of one that runs.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "ringcache.name" . }}-settings
  annotations:
    helm.sh/hook: post-upgrade,post-rollback{{ if $cluster.settings }},post-install{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 10
  template:
    metadata:
      labels:
        {{ include "ringcache.label" (list . "-settings") }}
    spec:
      {{- include "ringcache.podSpec" . | nindent 6 }}
      {{- with pick .Values "nodeSelector" "tolerations" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      automountServiceAccountToken: false
      restartPolicy: OnFailure
      initContainers:
        {{- range $at, $setting := $settings }}
      {{- if eq (add1 $at) (len $settings) }}
      containers:
      {{- end }}
        - name: {{ first $setting }}
          image: {{ include "ringcache.image" $ }}
          {{- include "ringcache.container" (list $ nil) | nindent 10 }}
          command:
            - ringctl
            - --host={{ include "ringcache.nodes" $ }}
            - --secret=/etc/secrets/{{ include "ringcache.secret" $ }}/secret
            {{- with $.Values.tls.nodesSecretName }}
            - --tls-cert=/etc/secrets/{{ . }}/tls.crt
            - --tls-key=/etc/secrets/{{ . }}/tls.key
            - --tls-ca=/etc/secrets/{{ . }}/ca.crt
            {{- end }}
            - cluster
            - set
            - {{ first $setting }}
            - $(VALUE)
          env:
            - name: VALUE
              valueFrom:
                configMapKeyRef: { name: {{ include "ringcache.name" $ }}-settings, key: {{ first $setting }} }
            {{- include "ringcache.namespaceVariable" $ | nindent 12 }}
          resources:
            requests: { cpu: 10m, memory: 32Mi }
            limits: { memory: 64Mi }
          volumeMounts:
            {{- include "ringcache.secretMounts" $ | nindent 12 }}
        {{- end }}
      volumes:
        {{- include "ringcache.secretVolumes" . | nindent 8 }}
{{- end }}
{{- end }}
