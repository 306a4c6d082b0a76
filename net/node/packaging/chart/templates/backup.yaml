{{- if .Values.backup.enabled -}}
{{- $backup := .Values.backup -}}
{{- $folder := $backup.url | trimSuffix "/" | default "/backups/ringcache" -}}
{{- $save := list "backup" (print $folder "/$(JOB_NAME)") (print "--nodes=" (include "ringcache.nodes" .)) -}}
{{- $save = printf "--secret=/etc/secrets/%s/secret" (include "ringcache.secret" .) | append $save -}}
{{- with .Values.tls.nodesSecretName -}}
{{- $files := print "/etc/secrets/" . -}}
{{- $save = list "--tls" (print "--ca=" $files "/ca.crt") (print "--cert=" $files "/tls.crt") (print "--key=" $files "/tls.key") | concat $save -}}
{{- end -}}
{{- $steps := list $save (list "verify" (index $save 1)) (list "prune" $folder (print "--keep=" $backup.keep)) -}}
# Old backups are only deleted after the new one was verified. The next pod resumes a failed backup.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "ringcache.name" . }}-backup
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          {{- include "ringcache.podMetadata" (list . "-backup") | nindent 10 }}
        spec:
          {{- include "ringcache.podSpec" . | nindent 10 }}
          {{- pick .Values "nodeSelector" "tolerations" | toYaml | nindent 10 }}
          automountServiceAccountToken: false
          # Otherwise Kubernetes deletes the pod of a failed job, with its log.
          restartPolicy: Never
          initContainers:
            {{- range $steps }}
          {{- if eq (first .) "prune" }}
          containers:
          {{- end }}
            - name: {{ first . }}
              image: {{ include "ringcache.bridgeImage" $ }}
              {{- include "ringcache.container" (list $ nil) | nindent 14 }}
              args:
                {{- toYaml . | nindent 16 }}
              env:
                {{- with $backup.endpoint }}
                - { name: AWS_ENDPOINT_URL, value: {{ quote . }} }
                {{- end }}
                {{- include "ringcache.namespaceVariable" $ | nindent 16 }}
                - name: JOB_NAME
                  valueFrom:
                    fieldRef: { fieldPath: "metadata.labels['batch.kubernetes.io/job-name']" }
              {{- with $backup.envFromSecret }}
              envFrom:
                - secretRef: { name: {{ quote . }} }
              {{- end }}
              resources:
                {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                {{- if $backup.existingClaim }}
                - { name: backups, mountPath: /backups }
                {{- end }}
                {{- include "ringcache.secretMounts" $ | nindent 16 }}
            {{- end }}
          volumes:
            {{- with $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: { claimName: {{ quote . }} }
            {{- end }}
            {{- include "ringcache.secretVolumes" . | nindent 12 }}
{{- end }}
